"""The values that users get and give: events to append, recorded events, pages and results.

All are plain data. Payloads are kept as bytes, and `Event.data` decodes them when it is first read. So a reader that
only forwards events never decodes them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final, Literal, Self
from uuid import UUID

import msgspec

NO_STREAM: Final = -1
ANY_VERSION: Final = -2
STREAM_EXISTS: Final = -4
MAX_VERSION: Final = 2**53 - 1
"""The limit of versions and positions, up to which every JSON reader keeps integers exact."""

JSON: Final = "application/json"
CBOR: Final = "application/cbor"
BINARY: Final = "application/octet-stream"

Direction = Literal["forward", "backward"]
Moment = int | str | datetime
"""Microseconds since 1970, RFC 3339 with a time zone, or an aware datetime."""
Consistency = Literal["local", "leader", "linearizable"]
"""How recent a read must be: as this board has the data, as the leader has it, or as a quorum confirms it."""


class DefaultCount(int):
    """The number of events for a read whose caller gave none. The read warns if there are more."""

    __slots__ = ()


DEFAULT_COUNT: Final = DefaultCount(100)

_decode_json = msgspec.json.decode


def decode_payload(raw: bytes, content_type: str | None) -> Any:
    """Decode a stored payload. Anything other than JSON and CBOR is returned as bytes."""
    if content_type is None or content_type == JSON:
        return _decode_json(raw)
    if content_type == CBOR:
        import cbor2

        return cbor2.loads(raw)
    return raw


class NewEvent(msgspec.Struct, frozen=True, gc=False):
    """An event to append.

    `data` is any JSON value, or `bytes`, which are stored unchanged. For bytes, `data_content_type` is their media type
    (default: application/octet-stream). Numbers that a float would round can be given as `Decimal`. Data and metadata
    can also be JSON text in a `msgspec.Raw`. Without an `event_id`, the store makes a UUIDv7. `occurred_at` is for an
    event that is recorded later than it happened, and becomes its `clock_time`.
    """

    event_type: str
    data: Any
    metadata: Mapping[str, Any] | msgspec.Raw | None = None
    tags: Sequence[str] | None = None
    event_id: str | None = None
    data_content_type: str | None = None
    occurred_at: Moment | None = None


NewEventLike = NewEvent | Mapping[str, Any]
"""An event to append, or a mapping with the names and values of its fields."""


class _Clocked(msgspec.Struct, kw_only=True):
    """Fields that are given by name only, so that positional arguments of `Event` and its subclasses never change."""

    clock_raw: int | None = None


class Event(_Clocked):  # noqa: PLW1641 - its fields can be set, so it has no hash
    """A recorded event.

    `version` is its place in the stream (from 0), and `position` its place in the store (from 1). `epoch_us` is in
    microseconds since 1970 and orders events: it never decreases with `position`, whatever clocks did. `clock_time`
    says when the event happened, as far as is known.

    The raw fields have what the store holds. `id_raw` is 16 bytes for a UUID, otherwise text, and `data_raw` has the
    bytes of the payload. A content type of None means application/json, and a `clock_raw` of None means the time of
    `epoch_us`.
    """

    stream_id: str
    version: int
    position: int
    id_raw: bytes | str
    event_type: str
    epoch_us: int
    data_raw: bytes
    content_type: str | None = None
    metadata_raw: bytes | None = None
    metadata_type: str | None = None
    tags_raw: bytes | None = None
    _data: Any = msgspec.UNSET

    def __eq__(self, other: object) -> bool:
        """Whether the stored content of both is equal, no matter if one of them was decoded already."""
        if type(self) is not type(other):
            return NotImplemented
        fields = (name for name in self.__struct_fields__ if name != "_data")
        return all(getattr(self, name) == getattr(other, name) for name in fields)

    @classmethod
    def of_row(cls, row: tuple[Any, ...], **more: Any) -> Self:
        """The event in a row of the store. `more` has the additional fields of a subclass."""
        event = cls(*row[:11], **more)
        event.clock_raw = row[11] if row[12] is None else row[12]  # faster than a keyword argument
        return event

    @property
    def event_id(self) -> str:
        """The id as text."""
        raw = self.id_raw
        return raw if isinstance(raw, str) else str(UUID(bytes=raw))

    @property
    def data(self) -> Any:
        """The decoded payload. It is decoded once and then kept."""
        if self._data is msgspec.UNSET:
            self._data = decode_payload(self.data_raw, self.content_type)
        return self._data

    @property
    def metadata(self) -> dict[str, Any]:
        """The decoded metadata, or an empty dict if there is none."""
        if self.metadata_raw is None:
            return {}
        value: dict[str, Any] = decode_payload(self.metadata_raw, self.metadata_type)
        return value

    @property
    def tags(self) -> list[str]:
        """The tags in the order in which they were sent."""
        return [] if self.tags_raw is None else _decode_json(self.tags_raw, type=list[str])

    @property
    def data_content_type(self) -> str:
        """Media type of the payload."""
        return self.content_type or JSON

    @property
    def metadata_content_type(self) -> str:
        """Media type of the metadata."""
        return self.metadata_type or JSON

    @property
    def timestamp(self) -> str:
        """`epoch_us` as RFC 3339 in UTC, with microseconds."""
        return timestamp(self.epoch_us)

    @property
    def clock_us(self) -> int:
        """When the event happened, as far as is known: microseconds since 1970."""
        return self.epoch_us if self.clock_raw is None else self.clock_raw

    @property
    def clock_time(self) -> str:
        """`clock_us` as RFC 3339 in UTC, with microseconds."""
        return timestamp(self.clock_us)


def timestamp(epoch_us: int) -> str:
    """RFC 3339 in UTC, with microseconds."""
    seconds, micros = divmod(epoch_us, 1_000_000)
    return f"{_second(seconds)}.{micros:06d}Z"


@lru_cache(maxsize=64)
def _second(seconds: int) -> str:
    """Format a second. It is cached, because events close together share it and formatting is slow."""
    return datetime.fromtimestamp(seconds, UTC).isoformat().removesuffix("+00:00")


class Appended(int):
    """The version of a stream after an append, with further results.

    It is an `int`, so `version = await store.streams.append(...)` works as in the reference. `position` is that of the
    last event of the append. `duplicate` says that all events were stored already. After an append without events,
    `first_version` is `version + 1`. `skipped` is the number of known events that `skip_known` left out.
    """

    stream_id: str
    first_version: int
    position: int
    duplicate: bool
    skipped: int = 0

    def __new__(
        cls,
        stream_id: str,
        first_version: int,
        version: int,
        position: int,
        duplicate: bool,
        skipped: int = 0,
    ) -> Appended:
        self = int.__new__(cls, version)
        self.stream_id = stream_id
        self.first_version = first_version
        self.position = position
        self.duplicate = duplicate
        if skipped:
            self.skipped = skipped
        return self

    @property
    def version(self) -> int:
        """The stream's version, as a plain int."""
        return int(self)


class AppendedMany(msgspec.Struct, frozen=True):
    """The result of an append to several streams. `position` is that of the last event."""

    position: int
    results: list[Appended]
    duplicate: bool = False

    @property
    def skipped(self) -> int:
        """The number of known events that `skip_known` left out, in all streams."""
        return sum(result.skipped for result in self.results)


class StreamWrite(msgspec.Struct, frozen=True):
    """The events for one stream in an append to several. `reuse_ids` is as in `append` (shoal.store.api)."""

    stream_id: str
    expected_version: int
    events: Sequence[NewEventLike]
    reuse_ids: int | None = None


class QueryItem(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Matches events of any of `types` (or of all types if it is empty) that have all of `tags`."""

    types: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()


class Query(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Matches events that any of its items matches."""

    items: tuple[QueryItem, ...]


class Condition(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A dynamic consistency boundary: the append fails if `query` matches an event after position `after`."""

    query: Query
    after: int = 0


class EventFilter(msgspec.Struct, frozen=True):
    """Selects events in a read over all streams. Empty fields select everything.

    An event must have one of `types`, and any of `tags`, or all of them with `tags_match="all"`. `stream_pattern` is a
    wildcard for the stream id (`*`: any characters, `?`: one character). `system` includes streams whose id begins with
    `$`. `since` and `until` limit when the events happened (their `clock_time`), both included.
    """

    types: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    tags_match: Literal["any", "all"] = "any"
    stream_pattern: str | None = None
    query: Query | None = None
    system: bool = False
    since: Moment | None = None
    until: Moment | None = None


class StreamPage(msgspec.Struct, frozen=True):
    """A page of one stream. `next` is the version to continue from, or None at the end.

    If events were removed from the beginning of the stream, `begins_at` is the version of the first one that is left.
    """

    stream_id: str
    version: int
    events: list[Event]
    next: int | None
    begins_at: int | None = None


class EventsPage(msgspec.Struct, frozen=True):
    """A page over all streams. `head` is the last position in the store, and `next` is the `after` for the next page.

    A page before the head may have fewer events than asked for, or none. Continue until `next` equals `head`.
    """

    events: list[Event]
    head: int
    next: int


class StreamInfo(msgspec.Struct, frozen=True):
    """A stream and its head version."""

    stream_id: str
    version: int


class StreamsPage(msgspec.Struct, frozen=True):
    """Streams sorted by the bytes of their ids. `next` is the `after` for the next page, or None at the end."""

    streams: list[StreamInfo]
    next: str | None


class Snapshot(msgspec.Struct, frozen=True):
    """The state of an aggregate at a version, saved by a client."""

    stream_id: str
    version: int
    epoch_us: int
    data_raw: bytes
    content_type: str | None = None
    metadata_raw: bytes | None = None
    metadata_type: str | None = None

    @property
    def data(self) -> Any:
        """The decoded state."""
        return decode_payload(self.data_raw, self.content_type)

    @property
    def metadata(self) -> dict[str, Any]:
        """The decoded metadata, or an empty dict if there is none."""
        if self.metadata_raw is None:
            return {}
        value: dict[str, Any] = decode_payload(self.metadata_raw, self.metadata_type)
        return value


class AggregateResult(msgspec.Struct, frozen=True):
    """The state after folding a stream, and the version up to which it was folded."""

    version: int
    state: dict[str, Any]


class Scavenged(msgspec.Struct, frozen=True):
    """What was removed from the beginning of a stream, or would be removed by a `dry_run`.

    `first_version` is the version of the first event that stays. `left` is the number of events that remain to be
    removed by another call, if there was a `limit`. The subscriptions in `held_by` have not settled further events,
    which were therefore kept.
    """

    stream_id: str
    first_version: int
    events: int
    bytes: int
    left: int
    dry_run: bool
    held_by: list[str] = []


class ScavengedStreams(msgspec.Struct, frozen=True):
    """What was removed from the streams that a pattern matches, or would be removed by a `dry_run`.

    `streams` has the streams that lose events, or would lose them if no subscription kept them. The streams in
    `uncovered` were left unchanged, because no snapshot covers what would be removed. `next` is the stream to continue
    with, or None at the end.
    """

    streams: list[Scavenged]
    uncovered: list[str]
    next: str | None


class RetentionPolicy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Which events are removed automatically from each stream that `pattern` matches: too old ones, or too many.

    A limit of None does not apply. The last event of a stream always stays.
    """

    name: str
    pattern: str
    max_age_ms: int | None = None
    max_count: int | None = None
    max_bytes: int | None = None


class RetentionPlan(RetentionPolicy, frozen=True, forbid_unknown_fields=False, kw_only=True):
    """A policy, and how many streams, events and bytes it would remove from now.

    While `age_counts` is false, no event is removed because of its age. The clock of the board must first be
    synchronised for 24 hours.

    All policies apply, so the strictest one decides. `overrules` names the policies whose streams can lose events to
    this one that they would keep, and `overruled_by` those that can remove events that this one would keep. `notes`
    explains why removal by age is waiting or blocked.
    """

    streams: int
    events: int
    bytes: int
    age_counts: bool
    overrules: list[str] = []
    overruled_by: list[str] = []
    notes: list[str] = []


class CaughtUp(msgspec.Struct, frozen=True):
    """Yielded once by a tail, when it has yielded all stored events. `position` is the head."""

    position: int


SubscriptionType = Literal["stream", "all", "event_type", "event_pattern", "event_payload", "tags"]
Strategy = Literal["single", "round_robin", "by_stream"]
AckDurability = Literal["durable", "lazy"]
NackAction = Literal["retry", "park", "skip"]
Beginning = Literal["beginning", "end"]


class SubscriptionOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How a subscription delivers events. Every option can be changed later.

    At most `max_in_flight` events are delivered and not yet settled. If a consumer works on an event for longer than
    `ack_timeout_ms` without settling or extending it, others may get it. An event is parked when it has failed
    `max_retries` times after its first failure. The n-th retry waits for the n-th time in `backoff_ms`, further ones
    for the last; without any, retries do not wait. A consumer is removed when it shows no sign of life for
    `consumer_timeout_ms`. With a lazy `ack_durability`, acks are answered from memory and stored every
    `checkpoint_interval_ms`. Unsettled events are protected from retention for `retention_hold_max_ms` at most (None:
    30 days).
    """

    ack_timeout_ms: int = 30_000
    max_in_flight: int = 1_000
    max_retries: int = 10
    backoff_ms: tuple[int, ...] = (100, 1_000, 5_000, 30_000)
    strategy: Strategy = "single"
    ordered: bool = False
    ack_durability: AckDurability = "durable"
    checkpoint_interval_ms: int = 5_000
    consumer_timeout_ms: int = 30_000
    pool_size: int = 1
    retention_hold_max_ms: int | None = None


class Subscription(msgspec.Struct, frozen=True):
    """A subscription as stored. Every event up to position `checkpoint` that `selector` matches is settled."""

    name: str
    type: SubscriptionType
    selector: Any
    start_from: Beginning | int
    options: SubscriptionOptions
    checkpoint: int
    created_us: int


class SubscriptionStats(msgspec.Struct, frozen=True):
    """The progress of a subscription.

    `lag` is the number of matching events that are not settled. Each call searches a limited part of the store, and the
    next continues there. Until the search is complete, `lag` includes `uncounted` events that may or may not match.
    `in_flight` events are delivered and not settled, and `waiting` ones wait for their next delivery. `delivered` and
    `redeliveries` are counted since the node started. The subscription protects events after position `holds_after`
    from removal, or none if that is None.
    """

    name: str
    checkpoint: int
    head: int
    lag: int
    in_flight: int
    waiting: int
    parked: int
    delivered: int
    redeliveries: int
    consumers: list[str]
    holds_after: int | None
    uncounted: int = 0


class Delivered(Event):
    """An event delivered by a subscription. Settle it by its `lease`. `attempt` counts its deliveries from 1."""

    lease: str = ""
    attempt: int = 1


class ParkedEvent(Event):
    """An event that a subscription has parked, and the reason. `replaying` says that it is being delivered again."""

    reason: str = ""
    attempts: int = 0
    replaying: bool = False


class ParkedPage(msgspec.Struct, frozen=True):
    """Parked events in the order of their positions. `next` is the `after` for the next page, or None at the end."""

    events: list[ParkedEvent]
    next: int | None


class Limits(msgspec.Struct, frozen=True):
    """The limits of a request. Bytes of text are UTF-8 bytes."""

    body_bytes: int = 16 * 1024 * 1024
    event_bytes: int = 4 * 1024 * 1024
    events_per_append: int = 10_000
    page_events: int = 10_000
    page_bytes: int = 16 * 1024 * 1024
    stream_id_bytes: int = 512
    event_type_bytes: int = 256
    event_id_bytes: int = 128
    tags_per_event: int = 64
    tag_bytes: int = 128
    depth: int = 64
    query_items: int = 64
    writes_per_append: int = 256
    subscriptions: int = 10_000
    selector_bytes: int = 16 * 1024
    subscription_name_bytes: int = 128
