"""The interfaces through which the store uses consensus and the database. Other packages implement them."""

# A stream's *head* has its last version, its first readable version and its tombstone flag. An event is *readable*
# unless a delete or a cut has covered it. Its row may stay in SQLite for a while after that.

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol, TypeVar, TypeVarTuple

import msgspec

from shoal.model.delivery.selectors import Selector
from shoal.model.machine.commands import CatalogCommand, Definition, Parked, RollUpRow
from shoal.model.machine.head import Head
from shoal.model.machine.machine import Change, StoreState
from shoal.model.machine.removed_positions import NOTHING_REMOVED, Removed
from shoal.model.machine.roll_ups import PendingRollUps
from shoal.model.machine.stored_ids import StoredId
from shoal.model.rows import Row
from shoal.model.series.series import Series, SeriesQuery
from shoal.model.time.timestamps import Span
from shoal.raft.log import Configuration
from shoal.raft.messages import Entry
from shoal.raft.state import Own
from shoal.store.common.beginnings import FirstEvent, Start
from shoal.store.common.causation_walk import Lookups
from shoal.types import Direction, EventFilter, Query, RetentionPolicy, Snapshot, StreamInfo

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

IdRow = tuple[str, bytes | str, int, int | None, bytes | None]
"""An event's stream id, id, version, `occurred_us` and data. The data is None if only the id is remembered."""


class Proposed(msgspec.Struct, frozen=True):
    """The index and term of a proposal that is committed."""

    index: int
    term: int


class Superseded(Exception):
    """The proposal will never be applied, because the leader changed or an entry of a later term replaced it."""

    def __init__(self, term: int) -> None:
        super().__init__(f"the proposal was superseded in term {term}")
        self.term = term


class Consensus(Protocol):
    """The replicated log. Raft and JetStream implement it, and tests/contract/test_consensus.py checks both.

    Every node receives the same committed entries, in order and without gaps. Their terms never decrease, and each term
    has at most one leader. All methods and callbacks run on the event loop. Set the callbacks before calling `start`.
    """

    own: Own
    """The identity of this node."""
    take: Callable[[Sequence[Entry]], None]
    """Receives the committed entries, except those that this node proposed.

    Those are reported to the `done` callback that was passed to `propose`.
    """
    accepts: Callable[[Sequence[Entry]], bool]
    """Returns whether the node has space for these committed entries. If not, they are offered again later."""
    changed: Callable[[], None]
    """Called when the role, the leader, `serves` or the configuration may have changed."""
    behind: Callable[[str], None]
    """Called when this node is so far behind that the log no longer has the next entry that it needs.

    The node must then fetch a copy of the databases. The argument identifies the source of that copy.
    """

    @property
    def role(self) -> str:
        """The role of this node, such as "leader"."""

    @property
    def serves(self) -> bool:
        """Whether this node is the leader and has handed all entries of earlier terms to the state machine."""

    @property
    def has_lease(self) -> bool:
        """Whether this node holds the leader lease, so that `leader` reads can skip the `read_index` call."""

    @property
    def leader(self) -> str | None:
        """The id of the leader, if one is known."""

    @property
    def term(self) -> int:
        """The current term."""

    @property
    def configuration(self) -> Configuration:
        """The cluster configuration: its feature level, the id of its event history and, with Raft, its members."""

    @property
    def is_alone(self) -> bool:
        """Whether this node commits entries by itself, so that no other node can become the leader."""

    @property
    def is_witness(self) -> bool:
        """Whether this node only stores the log, and applies no entries."""

    @property
    def commit_index(self) -> int:
        """The index of the last entry that this node has and knows to be committed."""

    @property
    def durable_index(self) -> int:
        """The index of the last committed entry that this node would not lose in a power cut."""

    @property
    def replicated_index(self) -> int:
        """The log index up to which no other node needs any more entries from this node."""

    def start(self) -> None:
        """Begin to deliver entries and to take part in elections."""

    def stop(self) -> None:
        """Stop all work. Pending and later reads raise NoLeader, and pending proposals get no result."""

    async def read_index(self, *, confirmed: bool) -> int:
        """Return the index that a read must wait for. Raises NoLeader.

        With `confirmed`, the index includes every entry that was committed before the call, on any node.
        """

    def propose(
        self, payload: bytes, done: Callable[[Proposed | BaseException], None], *, use_reserve: bool = False
    ) -> None:
        """Propose one entry. `done` is called later, after all earlier entries were delivered.

        If `done` receives DiskFull, nothing was written. If it receives Superseded, the entry will never be applied.
        After any other error, the outcome is unknown. `use_reserve` lets the entry use the disk's reserved space.
        """

    async def change(self, configuration: Configuration) -> int:
        """Commit `configuration` as a log entry, and return its index. Raises NoLeader, Superseded, ChangeRefused."""

    def send_bulk(self, node_id: str, value: Any) -> bool:
        """Send a message to another node, outside of the log. Returns False if it was dropped."""

    async def resign(self, timeout_s: float) -> None:
        """Transfer leadership before a shutdown, if this node is the leader and another node can take over."""

    def transfer_if_full(self) -> bool:
        """Try to transfer leadership because the disk is full, and return whether a transfer started."""

    def dropped(self, first_index: int) -> None:
        """Note that this node's journal now begins at `first_index`."""


class StoreChanges(msgspec.Struct):
    """The changes that a log entry makes to one store, and the resulting state of the store."""

    store: str
    changes: list[Change]
    state: StoreState


class ApplyEntry(msgspec.Struct, frozen=True):
    """The changes computed from one log entry, to be written to the databases. `size` is the entry's payload bytes."""

    index: int
    term: int
    stores: list[StoreChanges]
    catalog: list[CatalogCommand]
    size: int
    configuration: bytes | None = None


class Applier(Protocol):
    """Accepts entries for the writer thread, which applies them to the databases."""

    def apply(self, entries: Sequence[ApplyEntry]) -> None:
        """Write the changes that the state machine computed for `entries` to the open transaction, in log order."""

    @property
    def backlog(self) -> int:
        """How many rows are queued but not yet written to the open SQLite transaction."""


class Need(msgspec.Struct):
    """The stream heads, event ids and document revisions to read from SQLite before a log entry is applied."""

    store: str
    heads: set[str] = msgspec.field(default_factory=set)
    ids: dict[str, list[bytes | str]] = msgspec.field(default_factory=dict)
    revisions: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        """Whether anything must be read."""
        return bool(self.heads or self.ids or self.revisions)


class ReadSet(msgspec.Struct):
    """The data that was read from SQLite for a `Need`, so that the state machine can apply a log entry."""

    heads: dict[str, Head | None] = msgspec.field(default_factory=dict)
    ids: dict[tuple[str, bytes | str], StoredId] = msgspec.field(default_factory=dict)
    revisions: dict[str, int] = msgspec.field(default_factory=dict)


class StreamSearch(NamedTuple):
    """Conditions on stream ids, all of which must hold.

    The id must contain all `words` in any case, unless it is one of `or_ids` or matches one of `or_patterns`. If
    `words` is None, only those count. `changed_after` leaves out streams without an event after that position, but may
    keep those whose events are still in memory.
    """

    stream_id: str | None = None
    pattern: str | None = None
    prefix: str | None = None
    exclude_prefix: str | None = None
    after: str | None = None
    words: Sequence[str] | None = ()
    or_ids: Sequence[str] = ()
    or_patterns: Sequence[str] = ()
    changed_after: int | None = None


class Search(msgspec.Struct, frozen=True):
    """A request to search a store's database for the first event that matches an append condition.

    The search covers the positions from `low` to `high`. Two fields describe the deletes that are not yet committed to
    SQLite:

    - `hidden` maps each affected stream to its first version that is still readable.
    - `removed` summarises the types and tags of the removed events.
    """

    store: str
    query: Query
    low: int
    high: int
    hidden: Mapping[str, int]
    removed: Removed = NOTHING_REMOVED


class Hit(NamedTuple):
    """The first event that matches an append condition.

    If `stream_id` is None, no event was actually found. Instead, events up to `position` have been removed, and one of
    them may have matched. If `lost` is true, the event is a placeholder, and the lost event may have matched.
    """

    position: int
    stream_id: str | None
    version: int
    lost: bool = False


class Fetcher(Protocol):
    """Reads the data that the state machine needs from the database."""

    def fetch(
        self, needs: Sequence[Need], done: Callable[[dict[str, ReadSet] | BaseException], None]
    ) -> None:
        """Read the data needed to evaluate a log entry, and call `done` on the event loop.

        The read runs in parallel with the entry's sync to disk.
        """

    async def first_match(self, search: Search) -> Hit | None:
        """Return the first readable event that matches `search`, or None. Raises Timeout, NotFound."""


class Bounds(NamedTuple):
    """The limits of one read: an inclusive range of positions, a direction, and the maximum rows and bytes.

    With `until_damage`, a read that meets damage returns the events before it, and fails only if there are none.
    """

    low: int
    high: int
    direction: Direction
    limit: int
    max_bytes: int
    until_damage: bool = False

    def through(self, reached: int) -> Bounds:
        """Return the part of these bounds that a read has covered when it stops at `reached`."""
        return self._replace(low=reached) if self.direction == "backward" else self._replace(high=reached)

    def first(self, count: int) -> Bounds:
        """Return these bounds narrowed to the first `count` positions in the direction of the read."""
        if self.direction == "backward":
            return self._replace(low=max(self.low, self.high - count + 1))
        return self._replace(high=min(self.high, self.low + count - 1))


class Scope(NamedTuple):
    """The streams that a scan may read: those that match any of `patterns`, or all if there are no patterns.

    System streams are included only if `system` is true.
    """

    patterns: tuple[str, ...] = ()
    system: bool = False


class ScanView(NamedTuple):
    """The data that a scan reads: SQLite up to position `base`, followed by the in-memory rows in `tail`.

    `hidden` covers deletes not yet committed to SQLite: it maps each affected stream to its first readable version.
    `roll_ups` has the changes to roll-ups from the same moment. Reader threads may use this view.
    """

    scope: Scope
    base: int
    hidden: dict[str, int]
    tail: list[Row]
    roll_ups: PendingRollUps = MappingProxyType({})


class Relation(NamedTuple):
    """Selects the events whose metadata has the string `value` under `key`."""

    key: str
    value: str


class Removable(msgspec.Struct, frozen=True):
    """The size, types and tags of events that are about to be removed.

    The types and tags are kept, so that a later append condition can tell whether it might have matched these events.
    """

    bytes: int = 0
    removed: Removed = NOTHING_REMOVED

    @property
    def names_bytes(self) -> int:
        """The number of bytes needed to list the removed events' types and tags in a command."""
        # This is an estimate, which allows 8 bytes for what is encoded with each name.
        return sum(len(name) + 8 for names in (self.removed.types, self.removed.tags) for name in names)


class Surplus(NamedTuple):
    """The range of old events that must be removed for a stream to meet its retention limits.

    The range covers versions `first` to `end - 1`, and `bytes` is its size. `version` is the stream's last version.
    """

    first: int
    end: int
    version: int
    bytes: int


class NearLimit(NamedTuple):
    """A stream with the versions `first` to `last` that may exceed a limit of a retention policy."""

    number: int
    """The stream's place in the file. Streams are numbered as they are created."""
    stream_id: str
    first: int
    last: int
    may_be_large: bool
    may_be_old: bool


class Queries(Protocol):
    """Queries on a store's database, through the given connection. `shoal.model.rows` describes the rows."""

    def head(self, connection: Any, stream_id: str) -> Head | None:
        """Return the head of a stream, or None if the stream never existed."""

    def stored_ids(
        self, connection: Any, stream_id: str, event_ids: Sequence[bytes | str]
    ) -> dict[bytes | str, StoredId]:
        """Look up event ids in a stream, including the ids of removed events."""

    def last_ids(self, connection: Any, stream_ids: Collection[str]) -> Iterator[IdRow]:
        """Yield the last event of each stream, unless its row was removed or is altered."""

    def ids_beginning(self, connection: Any, wanted: Mapping[bytes, Collection[str]]) -> Iterator[IdRow]:
        """Yield the events, also removed ones, whose UUIDs begin with a key of `wanted`, in that key's streams."""

    def head_and_rows(
        self, connection: Any, stream_id: str, start: int | None, bounds: Bounds
    ) -> tuple[list[Row], Head | None]:
        """Return a stream's readable events from version `start` on, and its head."""

    def stream_rows(self, connection: Any, stream_id: str, low: int, high: int, bounds: Bounds) -> list[Row]:
        """Return a stream's events with versions `low` to `high`, in the direction and size limits of `bounds`."""

    def joined_payloads(
        self, connection: Any, stream_id: str, low: int, high: int, span: Span | None
    ) -> list[bytes] | None:
        """Return the JSON payloads of a stream's versions `low` to `high`, oldest first.

        JSON null replaces each binary payload, and the payload of each event whose time is outside `span`. Returns None
        if any version is missing, or if any payload is large or encoded as CBOR.
        """

    def stream_rows_within(
        self, connection: Any, stream_id: str, low: int, high: int, bounds: Bounds, span: Span
    ) -> tuple[list[Row], int | None]:
        """Like `stream_rows`, but return only the events whose time lies in `span`.

        Also returns the version to continue from, or None at the end.
        """

    def removable(self, connection: Any, stream_id: str, low: int, high: int) -> Removable:
        """Return the size, types and tags of a stream's events with versions from `low` to `high`."""

    def surplus(
        self,
        connection: Any,
        stream_id: str,
        max_count: int | None,
        before_us: int | None,
        max_bytes: int | None,
        before_version: int = 0,
    ) -> Surplus:
        """Find the stream's oldest events that violate any of the given limits.

        `before_us` and `before_version` select the events before that time or version. `max_count` and `max_bytes`
        limit how much of the stream is kept.
        """

    def few_streams(self, connection: Any, pattern: str, most: int) -> list[int] | None:
        """Return the sorted numbers of the streams that begin as the pattern does, or None if they exceed `most`."""

    def changed_streams(self, connection: Any, position: int, stream_ids: Sequence[str]) -> list[int]:
        """Return the numbers of the streams that have an event after `position`, and of those in `stream_ids`."""

    def near_limits(
        self,
        connection: Any,
        policy: RetentionPolicy,
        horizon_us: int | None,
        numbers: Sequence[int] | None,
        after: int,
    ) -> tuple[list[NearLimit], int | None]:
        """Return the next streams that may have too many events or bytes, or a first event before `horizon_us`.

        Only the sorted `numbers` are searched, if they are given. Also returns the number to continue after, or None.
        """

    def has_expired(
        self, connection: Any, near: NearLimit, version: int, is_expired: Callable[[int, int], bool]
    ) -> bool:
        """Return whether an event is lost, or `is_expired` holds for its time and the time of its arrival."""

    def first_within(self, connection: Any, near: NearLimit, max_bytes: int) -> int:
        """Return the lowest version from which the stream's events take at most `max_bytes`."""

    def may_have_snapshot(self, connection: Any, stream_id: str) -> bool:
        """Return whether any snapshot has the stream's id."""

    def last_beyond(
        self, connection: Any, policy: RetentionPolicy, before_us: int | None, most: int
    ) -> list[str]:
        """Return the streams whose last event alone is too old or too large. At most `most` streams are examined."""

    def misdated_streams(
        self, connection: Any, pattern: str, before_us: int, after: int
    ) -> tuple[list[StreamInfo], int | None]:
        """Return streams in which an event before `before_us` follows a newer one, and where to continue."""

    def roll_up_page(
        self, connection: Any, stream_id: str, since_us: int | None, until_us: int | None, max_bytes: int
    ) -> tuple[list[RollUpRow], bool]:
        """Return about `max_bytes` of a stream's roll-ups that overlap a time, and whether more follow.

        `until_us` is exclusive, and None sets no limit. Use the writer's connection.
        """

    def with_roll_ups(self, connection: Any, pending: PendingRollUps, stream_ids: list[str]) -> set[str]:
        """Return those of the streams that have roll-ups."""

    def version_after(self, connection: Any, stream_id: str, position: int) -> int | None:
        """Return the version of the stream's first event after `position`, or None if the stream is unknown.

        If there is no such event, return the version that the next event will have.
        """

    def event_rows(self, connection: Any, selection: EventFilter, bounds: Bounds) -> tuple[list[Row], int]:
        """Return the readable events that match `selection`, and the last position that was searched."""

    def related_rows(
        self, connection: Any, view: ScanView, relation: Relation, bounds: Bounds
    ) -> tuple[list[Row], int]:
        """Like `event_rows`, but select the events that have the correlation or causation id in `relation`."""

    def causation_lookups(self, connection: Any, view: ScanView) -> Lookups:
        """Return an object that finds events by event id, causation id or correlation id.

        The object is valid only until the current database query ends.
        """

    def next_position(self, connection: Any, low: int) -> int:
        """Return the first position from `low` on that has a row, or MAX_VERSION."""

    def first_possible(self, connection: Any, selection: EventFilter, bounds: Bounds) -> int:
        """Return the first position of a forward read that can match `selection`, or the position after `bounds`."""

    def matching_positions(
        self, connection: Any, selector: Selector, bounds: Bounds, hidden: Mapping[str, int]
    ) -> list[int]:
        """Return the first positions within `bounds` that `selector` matches, without reading payloads.

        `hidden` lists the streams whose deletion is not yet committed to SQLite, each with its first readable version.
        """

    def series(self, connection: Any, view: ScanView, query: SeriesQuery) -> Series:
        """Return the values of a field over time. If there are too many events to read, use only a sample of them."""

    def count_placeholders(
        self, connection: Any, view: ScanView, stream_id: str | None, pattern: str | None
    ) -> int:
        """Count the lost events that a scan of one stream, of a stream pattern or of all streams could have read."""

    def stream_ids(self, connection: Any, view: ScanView, search: StreamSearch, count: int) -> list[str]:
        """Return the ids of the first `count` readable streams that match `search`, in ascending order."""

    def events_of_id(
        self, connection: Any, event_id: bytes | str, stream_id: str | None, patterns: Sequence[str] = ()
    ) -> list[Row]:
        """Return the readable events with this id. `patterns`, if given, restricts the streams to search."""

    def streams(
        self,
        connection: Any,
        prefix: str,
        pattern: str | None,
        after: str | None,
        count: int,
        system: bool,  # noqa: FBT001 - the reader queue passes arguments by position
        also: str | None = None,
    ) -> list[StreamInfo]:
        """Return up to `count` readable streams, sorted by id. `also` is a second pattern that they must match."""

    def count_snapshots_and_tombstones(self, connection: Any, patterns: Sequence[str]) -> tuple[int, int]:
        """Count both in the streams that match any pattern, without system streams."""

    def count_readable(self, connection: Any, without: Sequence[str]) -> tuple[int, int]:
        """Return the numbers of readable streams and of their events, without system streams and those in `without`."""

    def snapshots(
        self,
        connection: Any,
        stream_id: str,
        version: int | None,
        latest: bool,  # noqa: FBT001 - called through a queue, by position
    ) -> list[Snapshot]:
        """Return a stream's snapshots in order of version.

        If the stream was deleted and recreated, the snapshots from before the delete are excluded. If `latest` is
        false, `version` selects exactly that version. If `latest` is true, only the latest snapshot at or before
        `version` is returned. A `version` of None sets no restriction.
        """

    def removed_match(self, connection: Any, query: Query, after: int, removed: Removed) -> int | None:
        """Return the last position above `after` at which a removed event, or one in `removed`, may have matched."""

    def removed_names(self, connection: Any, last_name: str, count: int) -> list[tuple[str, str]]:
        """Return the next types and tags of removed events, as (kind, name). `last_name` is `kind:name`, or empty."""

    def has_deleted_streams(self, connection: Any) -> bool:
        """Return whether any stream was deleted, and has no events since."""

    def snapshot_sizes(self, connection: Any, stream_id: str) -> dict[int, int]:
        """Map the version of each of a stream's snapshots to its size in bytes, in ascending order of version."""

    def starts(self, connection: Any, firsts: Sequence[FirstEvent], max_bytes: int) -> list[Start]:
        """Return where each stream begins. The list ends early with the snapshot that reaches `max_bytes` in total."""

    def latest_snapshots(self, connection: Any, stream_id: str, low: int) -> list[Snapshot]:
        """Return the latest usable snapshot with each metadata from version `low` on, oldest first and without data."""

    def covering_snapshot(self, connection: Any, stream_id: str, last: int) -> Snapshot | None:
        """Return the latest snapshot at or before stream version `last`, or None.

        A snapshot is ignored if it was saved before the stream reached the snapshot's version. Such a snapshot cannot
        include all the events that it claims to cover.
        """

    # In this and the following queries, `name` is the name of a subscription.
    def parked_rows(
        self, connection: Any, name: str, after: int, count: int, max_bytes: int
    ) -> tuple[list[tuple[Row, str, int]], bool]:
        """Return the parked events after position `after`, and whether there may be more.

        Each item has the event's row, the reason for parking it, and its number of failures. Replays are left out.
        """

    def parked_after(
        self, connection: Any, name: str, after: int, count: int, stream_id: str | None
    ) -> list[Parked]:
        """Return the first `count` parked events after a position, of one stream or of all. Replays are left out."""

    def replaying_of_streams(
        self, connection: Any, name: str, afters: Mapping[str, int], count: int
    ) -> list[list[Parked]]:
        """Return the first `count` replays of each stream in `afters`, after the position that it has there."""

    def replaying(self, connection: Any, name: str, after: int, count: int) -> list[Parked]:
        """Return the parked events after position `after` that are being replayed."""

    def first_parked(
        self, connection: Any, name: str, through: int, stream_id: str | None
    ) -> tuple[int | None, int | None]:
        """Return the first positions up to `through` of an event that stays parked, and of one being replayed."""

    def places_at(self, connection: Any, positions: Sequence[int]) -> list[tuple[int, str, int]]:
        """Return the position, the stream and the version of each readable event at the ascending `positions`."""

    def has_cut(self, connection: Any, definition: Definition) -> bool:
        """Return whether retention or scavenging has removed events that a subscription could have selected."""

    def shortened_streams(
        self,
        connection: Any,
        selects: Callable[[str], bool],
        after: int,
        count: int,
        or_deleted: bool,  # noqa: FBT001 - the writer thread passes arguments positionally
    ) -> list[str]:
        """Return up to `count` streams that `selects` accepts, and that may have lost events after a position.

        Retention and scavenging count, soft deletes only with `or_deleted`, and erasures never.
        """

    def erased_events(self, connection: Any, selects: Callable[[str], bool]) -> int:
        """Return how many events the permanently deleted streams that `selects` accepts have had."""

    def last_cut(self, connection: Any, pattern: str, selects: Callable[[str], bool], total: int) -> int:
        """Return the last position at which a stream that `selects` accepts may lack an event, or 0.

        `pattern` narrows the search for those streams. Cuts whose total is below `total` do not count.
        """

    def parked_between(self, connection: Any, stream_id: str, first: int, end: int) -> dict[str, int]:
        """Count each subscription's parked events among a stream's versions from `first` to `end - 1`."""

    def parked_among(self, connection: Any, name: str, positions: Sequence[int]) -> list[int]:
        """Return those of `positions` that the subscription `name` has parked."""

    def first_parked_of_streams(
        self, connection: Any, name: str, stream_ids: Collection[str], ignored: Collection[int]
    ) -> list[Parked] | None:
        """Return each stream's first parked event apart from the `ignored` positions, or None if nothing is parked."""

    def events_at(
        self, connection: Any, positions: Iterable[int], max_bytes: int
    ) -> tuple[list[Row], int | None]:
        """Return the readable events at `positions`, up to `max_bytes` in total.

        The second result is None if all positions were read. If the limit was reached first, it is the last position
        read.
        """


class Reader(Protocol):
    """Runs queries of one store outside of the event loop."""

    async def run(self, query: Callable[[Any, *Ts], T], *arguments: *Ts, min_timeout_ms: int = 0) -> T:
        """Run `query` on a read connection, which sees only data committed to SQLite.

        Raises Timeout after the store's timeout, or after `min_timeout_ms` if that is longer.

        Under load, `query` may run twice: first with tight limits, and again if it exceeds them. The reader inspects
        the rows of a query that takes a `Bounds` argument. Such a query must return its rows alone or as the first item
        of a tuple.
        """

    async def run_on_writer(self, query: Callable[[Any, *Ts], T], *arguments: *Ts) -> T:
        """Run a query on the writer's connection, which also sees uncommitted changes. Raises Timeout."""
