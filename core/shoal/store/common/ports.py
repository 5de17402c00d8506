"""The interfaces through which the store uses consensus and the database. Other packages implement them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar, TypeVarTuple

import msgspec

from shoal.model.delivery.selectors import Selector
from shoal.model.machine.commands import CatalogCommand
from shoal.model.machine.head import Head
from shoal.model.machine.machine import Change, StoreState
from shoal.model.machine.removed_positions import NOTHING_REMOVED, Removed
from shoal.model.machine.stored_ids import StoredId
from shoal.model.reads.series import Series, SeriesQuery
from shoal.model.rows import Row
from shoal.model.time.timestamps import Span
from shoal.types import Direction, EventFilter, Query, Snapshot, StreamInfo

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class Proposed(msgspec.Struct, frozen=True):
    """The index and term of a proposal that is committed and durable on this node."""

    index: int
    term: int


class Superseded(Exception):
    """The proposal will never be applied, because the leader changed or an entry of a later `term` replaced it."""

    def __init__(self, term: int) -> None:
        super().__init__(f"superseded in term {term}")
        self.term = term


class Consensus(Protocol):
    """The replicated log, as the proposer sees it."""

    @property
    def role(self) -> str:
        """The role of this node, such as "leader"."""

    @property
    def serves(self) -> bool:
        """Whether this node is the leader and has delivered every entry that was committed before its election."""

    @property
    def leader(self) -> str | None:
        """The id of the leader, if one is known."""

    @property
    def term(self) -> int:
        """The current term."""

    async def read_index(self, *, confirmed: bool) -> int:
        """The index of the entry that must be applied before a read. Raises NoLeader.

        With `confirmed`, a quorum must confirm that the leader is still current.
        """

    def propose(
        self, payload: bytes, done: Callable[[Proposed | BaseException], None], *, use_reserve: bool = False
    ) -> None:
        """Propose one entry. `done` is called on the event loop once the entry is committed and locally durable.

        If `done` receives DiskFull, nothing was written. If it receives Superseded, the entry will never be applied.
        After any other error, the outcome is unknown.
        """


class StoreChanges(msgspec.Struct):
    """The changes that a log entry makes to one store, and the resulting state of the store."""

    store: str
    changes: list[Change]
    state: StoreState


class ApplyEntry(msgspec.Struct, frozen=True):
    """An evaluated log entry, ready to be written to the database. `size` is its payload size in bytes."""

    index: int
    term: int
    stores: list[StoreChanges]
    catalog: list[CatalogCommand]
    size: int
    configuration: bytes | None = None


class Applier(Protocol):
    """The queue of the writer thread."""

    def apply(self, entries: Sequence[ApplyEntry]) -> None:
        """Add the changes of evaluated entries to the open transaction, in log order."""

    @property
    def backlog(self) -> int:
        """How many rows are queued and not in the transaction yet."""


class Need(msgspec.Struct):
    """The heads, event ids and document revisions to read from a store's database before evaluating an entry."""

    store: str
    heads: set[str] = msgspec.field(default_factory=set)
    ids: dict[str, list[bytes | str]] = msgspec.field(default_factory=dict)
    revisions: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        """Whether anything must be read."""
        return bool(self.heads or self.ids or self.revisions)


class ReadSet(msgspec.Struct):
    """The data that SQLite has for a `Need`."""

    heads: dict[str, Head | None] = msgspec.field(default_factory=dict)
    ids: dict[tuple[str, bytes | str], StoredId] = msgspec.field(default_factory=dict)
    revisions: dict[str, int] = msgspec.field(default_factory=dict)


class Search(msgspec.Struct, frozen=True):
    """A search for the first event that matches a condition, from position `low` to `high` in a store's database.

    Two fields describe changes that the database has not committed yet. `hidden` maps deleted streams to their first
    readable version, and `removed` summarises the types and tags of removed events.
    """

    store: str
    query: Query
    low: int
    high: int
    hidden: Mapping[str, int]
    removed: Removed = NOTHING_REMOVED


class Hit(NamedTuple):
    """The first event that a condition matches.

    If `stream_id` is None, removed events up to `position` may have matched.
    """

    position: int
    stream_id: str | None
    version: int


class Fetcher(Protocol):
    """Reads the data that the state machine needs from the database."""

    def fetch(
        self, needs: Sequence[Need], done: Callable[[dict[str, ReadSet] | BaseException], None]
    ) -> None:
        """Read the data for an entry while the entry is being made durable. `done` is called on the event loop."""

    async def first_match(self, search: Search) -> Hit | None:
        """The first readable event that a search finds. Stops when cancelled. Raises Timeout, NotFound."""


class Bounds(NamedTuple):
    """The range of positions to read, both ends included, with the order and the limits."""

    low: int
    high: int
    direction: Direction
    limit: int
    max_bytes: int

    def first(self, count: int) -> Bounds:
        """The bounds narrowed to their first `count` positions, in their order."""
        if self.direction == "backward":
            return self._replace(low=max(self.low, self.high - count + 1))
        return self._replace(high=min(self.high, self.low + count - 1))


class Scope(NamedTuple):
    """The streams that match one of `patterns` (all if it is empty). System streams are included only with `system`."""

    patterns: tuple[str, ...] = ()
    system: bool = False


class ScanView(NamedTuple):
    """The data that a scan reads: the database up to position `base`, and then the in-memory rows in `tail`.

    `hidden` is as in `Search`. The fields are copies, so a reader thread can use them while the store changes.
    """

    scope: Scope
    base: int
    hidden: dict[str, int]
    tail: list[Row]


class Relation(NamedTuple):
    """Selects the events whose metadata has the string `value` under `key`."""

    key: str
    value: str


class Removable(msgspec.Struct, frozen=True):
    """The size of the events to remove, and the summary of their types and tags that append conditions need."""

    bytes: int = 0
    removed: Removed = NOTHING_REMOVED

    @property
    def names_bytes(self) -> int:
        """The bytes that the event types and tags need in a command."""
        return sum(len(name) + 8 for names in (self.removed.types, self.removed.tags) for name in names)


class Surplus(NamedTuple):
    """The events of a stream that exceed a limit: from version `first` to before `end`, and their bytes.

    `version` is the last version of the stream.
    """

    first: int
    end: int
    version: int
    bytes: int


class Queries(Protocol):
    """Queries on a store's database. Each takes a connection first. `shoal.model.rows` describes the rows."""

    def head(self, connection: Any, stream_id: str) -> Head | None:
        """The head of a stream."""

    def stream_rows(self, connection: Any, stream_id: str, low: int, high: int, bounds: Bounds) -> list[Row]:
        """Events of a stream with versions from `low` to `high`. `bounds` has the order, the count and the bytes."""

    def stream_rows_within(
        self, connection: Any, stream_id: str, low: int, high: int, bounds: Bounds, span: Span
    ) -> tuple[list[Row], int | None]:
        """Like `stream_rows`, within a time range. Also returns the version to continue from, or None at the end."""

    def removable(self, connection: Any, stream_id: str, low: int, high: int) -> Removable:
        """The size, types and tags of the events with versions from `low` to `high`, which are about to be removed."""

    def surplus(
        self,
        connection: Any,
        stream_id: str,
        max_count: int | None,
        before_us: int | None,
        max_bytes: int | None,
        before_version: int = 0,
    ) -> Surplus:
        """The first events that were recorded before a time or a version, or exceed the count or the bytes to keep."""

    def version_after(self, connection: Any, stream_id: str, position: int) -> int | None:
        """The version of the stream's first event after a position, else its next version. None if it is unknown."""

    def event_rows(self, connection: Any, selection: EventFilter, bounds: Bounds) -> tuple[list[Row], int]:
        """Readable events that match, and the last position that was searched, in the requested order."""

    def related_rows(
        self, connection: Any, view: ScanView, relation: Relation, bounds: Bounds
    ) -> tuple[list[Row], int]:
        """Like `event_rows`, for the events with a value in their metadata."""

    def matching_positions(
        self, connection: Any, selector: Selector, bounds: Bounds, hidden: Mapping[str, int]
    ) -> list[int]:
        """The first positions that match the selector's stream or `selection`. `hidden` is as in `Search`."""

    def series(self, connection: Any, view: ScanView, query: SeriesQuery) -> Series:
        """The values of a numeric field over time. If a limit on rows or bytes is exceeded, a sample is used."""

    def events_of_id(
        self, connection: Any, event_id: bytes | str, stream_id: str | None, patterns: Sequence[str] = ()
    ) -> list[Row]:
        """Readable events with that id. With `patterns`, only in streams that match one of them."""

    def streams(
        self,
        connection: Any,
        prefix: str,
        pattern: str | None,
        after: str | None,
        count: int,
        system: bool,  # noqa: FBT001 - called through a queue, by position
    ) -> list[StreamInfo]:
        """Readable streams, sorted by id."""

    def snapshots(
        self,
        connection: Any,
        stream_id: str,
        version: int | None,
        latest: bool,  # noqa: FBT001 - called through a queue, by position
    ) -> list[Snapshot]:
        """Usable snapshots by ascending version: all, the one of a version, or the latest (up to a version)."""

    def snapshot_sizes(self, connection: Any, stream_id: str) -> dict[int, int]:
        """The size in bytes of each usable snapshot, by ascending version."""

    def covering_snapshot(self, connection: Any, stream_id: str, last: int) -> Snapshot | None:
        """The latest snapshot up to version `last` that was saved after the event of its version was stored."""

    def parked_rows(
        self, connection: Any, name: str, after: int, count: int, max_bytes: int
    ) -> tuple[list[tuple[Row, str, int, bool]], bool]:
        """Parked events after a position, each with its reason, number of failures, and whether it is being replayed.

        Also returns whether there may be more.
        """

    def parked_positions(self, connection: Any, name: str, after: int, count: int, through: int) -> list[int]:
        """The positions of the events that `parked_in_range` would return."""

    def parked_in_range(
        self, connection: Any, name: str, after: int, through: int, count: int
    ) -> dict[int, str]:
        """Maps the positions of the parked events in a range to their streams. Events being replayed are left out."""

    def parked_before(self, connection: Any, name: str, position: int) -> int | None:
        """The first earlier parked position in the same stream as the event at `position`, ignoring replayed events."""

    def replaying(self, connection: Any, name: str, after: int, count: int) -> list[tuple[int, str, int]]:
        """(position, stream, failures) of parked events after `after` that are being replayed."""

    def parked_count(self, connection: Any, name: str) -> int:
        """How many events a subscription has parked."""

    def parked_streams(self, connection: Any, name: str) -> dict[str, int]:
        """How many events a subscription has parked, for each stream."""

    def events_at(
        self, connection: Any, positions: Iterable[int], max_bytes: int
    ) -> tuple[list[Row], int | None]:
        """Readable events at `positions`, up to `max_bytes`, and the last position read (None if all were read)."""


class Reader(Protocol):
    """Runs queries of one store outside of the event loop."""

    async def run(self, query: Callable[[Any, *Ts], T], *arguments: *Ts) -> T:
        """Run a query on a reading connection, which sees what SQLite has committed. Raises Timeout.

        The query may be run twice. One that takes `Bounds` must return rows, alone or as the first item of a tuple.
        """

    async def run_on_writer(self, query: Callable[[Any, *Ts], T], *arguments: *Ts) -> T:
        """Run a query on the writer's connection, which also sees uncommitted changes. Raises Timeout."""
