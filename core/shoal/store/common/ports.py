"""What the store needs from other packages: consensus, the database, and readers. These implement the protocols."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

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


class Proposed(msgspec.Struct, frozen=True):
    """The place of a proposal in the log, once it is committed and durable on this node."""

    index: int
    term: int


class Superseded(Exception):
    """The proposal will never be applied: the leader has changed, or an entry of a later `term` has its place."""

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
        """Whether this node leads, and has delivered every entry that was committed before it became the leader."""

    @property
    def leader(self) -> str | None:
        """The id of the leader, if one is known."""

    @property
    def term(self) -> int:
        """The current term."""

    async def read_index(self, *, confirmed: bool) -> int:
        """The index of the entry that must be applied before a read.

        With `confirmed`, a quorum must confirm the leader.

        Raises NoLeader.
        """

    def propose(
        self, payload: bytes, done: Callable[[Proposed | BaseException], None], *, use_reserve: bool = False
    ) -> None:
        """Propose one entry.

        `done` is called on the event loop when it is committed, and durable in this node's journal.

        If `done` gets DiskFull, nothing was written. If it gets Superseded, the entry will never be applied. After any
        other error, the outcome is unknown.
        """


class StoreChanges(msgspec.Struct):
    """The changes of entries in one store, and the state of the store after them."""

    store: str
    changes: list[Change]
    state: StoreState


class ApplyEntry(msgspec.Struct, frozen=True):
    """A decided entry for the database. `size` is the size of its payload in the journal, in bytes."""

    index: int
    term: int
    stores: list[StoreChanges]
    catalog: list[CatalogCommand]
    size: int
    configuration: bytes | None = None


class Applier(Protocol):
    """The queue of the writer thread."""

    def apply(self, entries: Sequence[ApplyEntry]) -> None:
        """Add the changes of decided entries to the open transaction, in the order of the entries."""

    @property
    def backlog(self) -> int:
        """How many rows are queued and not in the transaction yet."""


class Need(msgspec.Struct):
    """What must be read from one store's database to decide an entry: heads, event ids, revisions of documents."""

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
    """A search for the first match of a condition, from position `low` to `high` in the database of a store.

    `hidden` and `removed` have what the database has not committed yet: for deleted streams, the first version that can
    be read, and what conditions must know about removed events.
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
    """Reads from the database what decisions need."""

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
    """The streams that match one of `patterns`, or all if there are none. Those of the store itself need `system`."""

    patterns: tuple[str, ...] = ()
    system: bool = False


class ScanView(NamedTuple):
    """What a scan sees: the database up to position `base`, then `tail`, the rows in memory that it has selected.

    `hidden` is as in `Search`. All are copies, which a reader thread can use while the store changes.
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
    """Events to be removed: their size, and what conditions must know about them."""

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
    """Reads of a store's database. Each takes a connection first. Rows have the order of `Event`'s fields."""

    def head(self, connection: Any, stream_id: str) -> Head | None:
        """The head of a stream."""

    def stream_rows(self, connection: Any, stream_id: str, low: int, high: int, bounds: Bounds) -> list[Row]:
        """Events of a stream with versions from `low` to `high`. `bounds` has the order, the count and the bytes."""

    def stream_rows_within(
        self, connection: Any, stream_id: str, low: int, high: int, bounds: Bounds, span: Span
    ) -> tuple[list[Row], int | None]:
        """Read like `stream_rows` within a time span. Also returns the version to continue from, None at the end."""

    def removable(self, connection: Any, stream_id: str, low: int, high: int) -> Removable:
        """What must be known about the events with versions from `low` to `high` before they are removed."""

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
        """The version of the stream's first event after a position, or else its next version. None if it is unknown."""

    def event_rows(self, connection: Any, selection: EventFilter, bounds: Bounds) -> tuple[list[Row], int]:
        """Readable events that match, and the last position that was searched, in the requested order."""

    def related_rows(
        self, connection: Any, view: ScanView, relation: Relation, bounds: Bounds
    ) -> tuple[list[Row], int]:
        """Like `event_rows`, for the events with a value in their metadata."""

    def matching_positions(
        self, connection: Any, selector: Selector, bounds: Bounds, hidden: Mapping[str, int]
    ) -> list[int]:
        """The first positions that the selector's stream or `selection` matches. For `hidden` see `first_match`."""

    def series(self, connection: Any, view: ScanView, query: SeriesQuery) -> Series:
        """A numeric field over time. Limited in rows and bytes; beyond the limits it is computed from a sample."""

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
        """The positions of `parked_in_range`."""

    def parked_in_range(
        self, connection: Any, name: str, after: int, through: int, count: int
    ) -> dict[int, str]:
        """The streams, by ascending position, of the parked events in a range that are not being replayed."""

    def parked_before(self, connection: Any, name: str, position: int) -> int | None:
        """The first earlier position that is parked, and not being replayed, in the stream of a parked event."""

    def replaying(self, connection: Any, name: str, after: int, count: int) -> list[tuple[int, str, int]]:
        """(position, stream, failures) of parked events after `after` that are being replayed."""

    def parked_count(self, connection: Any, name: str) -> int:
        """How many events a subscription has parked."""

    def parked_streams(self, connection: Any, name: str) -> dict[str, int]:
        """How many events a subscription has parked, for each stream."""

    def events_at(
        self, connection: Any, positions: Iterable[int], max_bytes: int
    ) -> tuple[list[Row], int | None]:
        """Readable events at `positions`, limited by bytes, and the last position that was read, or None for all."""


class Reader(Protocol):
    """Runs queries of one store outside of the event loop."""

    async def run(self, query: Callable[..., T], *arguments: Any) -> T:
        """Run a query on a reading connection, which sees what SQLite has committed. Raises Timeout.

        The query may be run twice. One that takes `Bounds` must return rows, alone or as the first item of a tuple.
        """

    async def run_on_writer(self, query: Callable[..., T], *arguments: Any) -> T:
        """Run a query on the writer's connection, which also sees what is decided and not committed. Raises Timeout."""
