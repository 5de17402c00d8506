"""Notices senders' mistakes that no response reveals: databases that name no store, or share a stream."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Container, Iterable
from typing import Final, TypeVar

from shoal.base.findings import Finding
from shoal.config import DEFAULT_STORE, valid_store_name

REMEMBERED_STREAMS: Final = 10_000
"""For how many of the most recently written streams the database is remembered."""
REPORTED_STREAMS: Final = 1_000
"""For how many streams a mistake is remembered."""
REPORTED_MS: Final = 3_600_000
"""How long a mistake is reported after it last happened, unless it is seen to be corrected."""
_DATABASES: Final = 5
_UNKNOWN_NAMES: Final = 100
_NAME_CHARACTERS: Final = 200

T = TypeVar("T")


class Mistakes:
    """The mistakes in the writes that this node has received since it started."""

    def __init__(self) -> None:
        self._database: OrderedDict[str, str] = OrderedDict()
        """The database of each stream's last write. Only the default store takes points of other databases."""
        self._mixed: OrderedDict[str, OrderedDict[str, int]] = OrderedDict()
        """For each stream and database, when a write last switched the stream to or from that database."""
        self._unknown: set[str] = set()

    def note_unknown(self, database: str) -> str | None:
        """Note a write to a database that names no store. Return a warning the first time, for up to 100 names.

        Many senders insist on a name of their own, so this is no lasting problem.
        """
        database = database[:_NAME_CHARACTERS]
        if database in self._unknown or len(self._unknown) >= _UNKNOWN_NAMES:
            return None
        self._unknown.add(database)
        create = (
            f", or create the store with `PUT /v1/stores/{database}`" if valid_store_name(database) else ""
        )
        return (
            f"there is no store {database!r}, so points for that database or bucket go to the store "
            f"{DEFAULT_STORE!r}. If that is not intended, correct the name{create}"
        )

    def note_databases(
        self, database: str, stream_ids: Iterable[str], stores: Container[str], now_ms: int
    ) -> str | None:
        """Note a write to the default store. Return a warning if it mixed databases."""
        database = database[:_NAME_CHARACTERS]
        mixed = None
        for stream_id in stream_ids:
            before = self._database.get(stream_id, database)
            _remember(self._database, stream_id, database, REMEMBERED_STREAMS)
            if before != database and _lands_in_default(before, stores):
                switches = self._mixed.get(stream_id, OrderedDict())
                for name in (before, database):
                    _remember(switches, name, now_ms, _DATABASES)
                _remember(self._mixed, stream_id, switches, REPORTED_STREAMS)
                mixed = stream_id, before
        return None if mixed is None else str(_describe_mixed([mixed[0]], {mixed[1], database}))

    def findings(self, allows: Callable[[str], bool], stores: Container[str], now_ms: int) -> list[Finding]:
        """Describe the mixed streams that a token `allows`, in one finding with its remedy."""
        mixed: dict[str, set[str]] = {}
        for stream_id, switches in self._mixed.items():
            names = {
                name
                for name, at_ms in switches.items()
                if _is_recent(at_ms, now_ms) and _lands_in_default(name, stores)
            }
            if len(names) > 1 and allows(stream_id):
                mixed[stream_id] = names
        return [_describe_mixed(sorted(mixed), mixed[min(mixed)])] if mixed else []


def _remember(recent: OrderedDict[str, T], key: str, value: T, most: int) -> None:
    recent[key] = value
    recent.move_to_end(key)
    if len(recent) > most:
        recent.popitem(last=False)


def _is_recent(at_ms: int, now_ms: int) -> bool:
    return abs(now_ms - at_ms) < REPORTED_MS  # the clock may have been set back


def _lands_in_default(database: str, stores: Container[str]) -> bool:
    return database == DEFAULT_STORE or database not in stores


def _streams(stream_ids: list[str]) -> str:
    more = len(stream_ids) - 1
    return f"the stream {stream_ids[0]!r}" + (f" and {more} more" if more else "")


def _describe_mixed(stream_ids: list[str], databases: set[str]) -> Finding:
    names = sorted(databases)
    commands = [
        f"`PUT /v1/stores/{name}`" for name in names if name != DEFAULT_STORE and valid_store_name(name)
    ]
    create = (
        f"Create a store for each database by sending the node {' and '.join(commands)}, or add"
        if commands
        else "Add"
    )
    what = (
        f"points for the databases {' and '.join(map(repr, names))} are mixed in {_streams(stream_ids)} of the "
        f"store {DEFAULT_STORE!r}"
    )
    return Finding("line-protocol", "warning", what, f"{create} a tag that tells the senders apart", "mixed")
