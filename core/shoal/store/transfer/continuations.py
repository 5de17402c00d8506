"""Checks how the events after a `Beginning` fit their stream in the store, and saves its snapshot there."""

# For example, retention has removed versions 0 to 99 of a stream, so its export has 100 to 150 and a snapshot at 120.
# An empty store *marks* the missing beginning: it keeps these versions, and refuses what would need the earlier events.
# Where no beginning can be marked, the events become versions 0 to 50, and the snapshot is saved at 20. Without the
# snapshot, that stream would look whole but give a wrong aggregate, so it is refused.

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from shoal.base.decimals import exact_value
from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.model.event_copies import payload_value
from shoal.model.reads import aggregates
from shoal.model.reads.snapshot_kinds import serves_aggregate
from shoal.store.api import Store, Streams
from shoal.store.transfer.export_file import Beginning
from shoal.store.transfer.known_events import find
from shoal.types import Event, Snapshot, StreamPage

_ARCHIVES_FIRST: Final = (
    "Import its archives first, oldest first and into an empty stream, or pass --no-snapshot to import the events "
    "anyway"
)
_TO_MARK: Final = "An admin for all streams can import such a stream into a store that lacks it"


class Fit(NamedTuple):
    """How a stream's events fit the store. `gap` says why they should be refused, and what to do.

    `is_unmarked` says that the stream would lack its first events, and still look whole. `is_unverified` says that
    the events would follow others that may not be the original's.
    """

    gap: str | None = None
    is_unmarked: bool = False
    is_unverified: bool = False
    snapshot: Snapshot | None = None


async def fit_of(
    streams: Streams,
    beginning: Beginning,
    first: Event,
    recreated_from: int,
    *,
    can_mark: bool,
    is_archive: bool,
) -> Fit:
    """Examine the stream whose events in the file begin with `first`.

    `recreated_from` is the version at which the original last began the stream again, or 0 if that is not known.
    """
    page = await _first_page(streams, first.stream_id)
    stored_first = page and await find(streams, first.stream_id, first.event_id)
    if page is None or (stored_first and stored_first.version == page.events[0].version):
        # The stream begins with `first` in this store, or will do so.
        if first.version == recreated_from:
            return Fit()
        if page is None and can_mark and is_archive:
            lacking = f"the file lacks its events before version {first.version}, which cannot be added later"
            return Fit(f"{lacking}. {_ARCHIVES_FIRST}")
        is_marked = can_mark if page is None else page.begins_at is not None
        return Fit(snapshot=beginning.snapshot) if is_marked else _unmarked(beginning)
    if stored_first:
        # The store has earlier events. The file's snapshot is taken only if the store numbers them as the file does.
        return Fit(snapshot=beginning.snapshot if stored_first.version == first.version else None)
    # The store has the stream without `first`, so the file must continue where the store ends.
    last = (await streams.read_page(first.stream_id, page.version, 1)).events[-1]
    held = page.version + 1 - page.events[0].version if page.begins_at is None else None
    if (reason := _why_not_continued(last, first, held, recreated_from)) is not None:
        return Fit(_wrong(reason), is_unverified=True)
    # An event that happened before `first` but was stored after it is a copy, such as one from an archive. Any other
    # may be this store's own, as after a fork, and end at the right version by chance.
    return Fit(is_unverified=last.epoch_us < first.epoch_us, snapshot=beginning.snapshot)


async def has_deleted_events(streams: Streams, first: Event) -> bool:
    """Whether the store has events of the stream from before `first`, with which the original began it again."""
    page = await _first_page(streams, first.stream_id)
    return (
        page is not None
        and page.events[0].version < first.version
        and page.events[0].event_id != first.event_id
    )


async def save_snapshot(store: Store, snapshot: Snapshot, event: Event) -> None:
    """Save `snapshot`, converting its version from the file's numbering to the store's.

    `event` is an event from the file that has just been stored. The conversion uses the difference between its
    version in the file and its version in the store.
    """
    stream_id = event.stream_id
    stored = await store.streams.find_event(event.event_id, stream_id)
    version = stored.version - (event.version - snapshot.version)
    page = await store.streams.read_page(stream_id, None, 1)
    state = payload_value(snapshot.data_raw, snapshot.content_type)
    if page.begins_at is None and version < page.events[0].version:
        # The converted version is lower than that of the stream's first event, so the snapshot cannot be saved
        # there. Apply `event` to the snapshot's state, and save the result at the version of `event`.
        version = stored.version
        state = aggregates.foldl([event], exact_value(snapshot.data_raw, snapshot.content_type), exact=True)
    if version + 1 >= (page.begins_at or 0) and not await store.snapshots.exists_at(stream_id, version):
        metadata = payload_value(snapshot.metadata_raw, snapshot.metadata_type)
        await store.snapshots.save(stream_id, version, state, metadata)


async def _first_page(streams: Streams, stream_id: str) -> StreamPage | None:
    # A tombstone refuses the stream's events anyway.
    with suppress(StreamNotFound, StreamTombstoned):
        return await streams.read_page(stream_id, None, 1)
    return None


def _unmarked(beginning: Beginning) -> Fit:
    if (reason := _why_uncovered(beginning)) is not None:
        return Fit(f"{_wrong(reason)}. {_TO_MARK}", is_unmarked=True)
    return Fit(is_unmarked=True, snapshot=beginning.snapshot)


def _wrong(reason: str) -> str:
    return f"{reason}, so its aggregate would be wrong. {_ARCHIVES_FIRST}"


def _why_uncovered(beginning: Beginning) -> str | None:
    """Return why a stream whose oldest events are missing cannot be imported, or None if it can.

    The import file must have a usable snapshot that replaces the events before `beginning`.
    """
    snapshot = beginning.snapshot
    lacking = f"the file lacks its events before version {beginning.version}"
    if snapshot is None:
        return f"{lacking} and has no snapshot of them"
    # The imported stream would look whole, so `load` would start from its first event once the state's class changes.
    if not serves_aggregate(snapshot):
        return f"{lacking}, and their snapshot holds a program's state"
    if snapshot.version < beginning.version and not isinstance(snapshot.data, Mapping):
        return f"{lacking}, and their snapshot is not an object that the next event can be folded into"
    return None


def _why_not_continued(last: Event, first: Event, held: int | None, recreated_from: int) -> str | None:
    """Return why the file's `first` event cannot directly follow the store's `last` event, or None if it can.

    Deleting and recreating a stream shifts its versions, so event counts are compared as well as versions. `held` is
    the number of events that the stream has in the store, or None if old events were removed. `recreated_from` is the
    version at which the stream was recreated in the source store, or 0 if no recreation is known.
    """
    begins = f"the file has it from version {first.version}"
    if held != first.version - recreated_from:
        if recreated_from and held is not None:
            return (
                f"{begins}. It was deleted and began again at version {recreated_from}, "
                f"but the store has {held:,} events"
            )
        if last.version != first.version - 1:
            return f"{begins}, but in the store it ends at {last.version}"
    # The store's `last` event cannot precede the file's `first` event if its timestamp is later. Timestamps are the
    # only check, because the file does not name the event before `first`.
    if last.clock_us > max(first.epoch_us, first.clock_us):
        return f"{begins}, but the store has other, newer events before that version"
    return None
