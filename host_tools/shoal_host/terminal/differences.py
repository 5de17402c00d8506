"""How `shoal import` and an adoption say in what a copy differs from its original."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from shoal.store.transfer.differences import Differences, NotKept
from shoal_host.terminal.exits import one_line

SHOWN_NAMES: Final = 20
_NOT_KEPT: Final[Mapping[NotKept, str]] = {
    "unselected": (
        "the file is a selection, so the copy may lack events and deletes of its original. In the order of all "
        "events, the file's come after those that this store had"
    ),
    "deletes": (
        "deleted streams are not copied. Their names take new events here, also after a hard delete, and any events "
        "that this store has of them stay"
    ),
    "removed_names": (
        "the types and tags of any removed events are not copied, so a condition or a query may miss those events. "
        "They need the export of a whole store by 0.10 or later, and an admin for all streams"
    ),
    "order": (
        "the order between streams may differ from the original's, because this store had later events already, or "
        "because some come from archives"
    ),
    "appends": (
        "some events that were appended together were not stored together, because of a limit or a refused stream"
    ),
}
_OF_STREAMS: Final = {
    "renumbered": (
        "these streams have other versions than their originals, because events are missing or this store has had "
        "others. Check their state before you rely on it"
    ),
    "unverified": (
        "the file lacks the earlier events of these streams, so those in this store may be others than the "
        "original's. Check their state before you rely on it"
    ),
    "without_beginning": (
        "these streams lack their first events, but look whole. To record that, an import needs "
        "an admin for all streams, and a stream without events"
    ),
    "with_deleted_events": (
        "the original has deleted these streams and begun them again, but this store still has their earlier events. "
        "Delete them, and repeat the import with --reuse-ids"
    ),
    "other_times": (
        "this store has ids of these streams at other times, and those events were skipped as repeats. If the file is "
        "of another site or card, import it with another prefix"
    ),
}


def named(stream_ids: Sequence[str], unnamed: int = 0) -> str:
    """Return the first names for the terminal, and count the others."""
    shown = stream_ids[:SHOWN_NAMES]
    more = len(stream_ids) - len(shown) + unnamed
    return one_line(", ".join(shown)) + (f" and {more:,} more (see --json)" if more else "")


def difference_fields(found: Differences) -> dict[str, list[str]]:
    """Return the fields for --json, without the empty ones."""
    fields: dict[str, list[str]] = {
        "not_kept": [name for name in _NOT_KEPT if name in found.not_kept],
        "renumbered": sorted(found.renumbered),
        "unverified": sorted(found.unverified - found.renumbered),
        "without_beginning": sorted(found.without_beginning),
        "with_deleted_events": sorted(found.with_deleted_events),
        "other_times": sorted(found.other_times),
    }
    return {name: value for name, value in fields.items() if value}


def difference_notes(found: Differences) -> list[str]:
    """Return the warnings for the terminal."""
    fields = difference_fields(found)
    general = [text for name, text in _NOT_KEPT.items() if name in found.not_kept]
    return general + [
        f"{text}: {named(fields[name])}" for name, text in _OF_STREAMS.items() if name in fields
    ]
