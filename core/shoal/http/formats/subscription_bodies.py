"""Query parameters, request bodies and response bodies of the subscription routes.

These classes validate field types and cross-field rules. The store validates selectors and the ranges of options.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, UnsetType

from shoal.errors import InvalidRequest
from shoal.http.protocol.params import (
    NO_NUL,
    WITHOUT_DEFAULT,
    History,
    PageLimit,
    Position,
    ReadQuery,
    Text,
    Version,
)
from shoal.model import event_json
from shoal.model.delivery.definitions import MAX_BACKOFFS, OPTION_RANGES
from shoal.model.encoding.names import check_stream_id, check_text
from shoal.model.event_json import RecordedEvent
from shoal.model.machine.subscription_options import PAUSE
from shoal.store.common.checks import MAX_BUSY_STREAMS
from shoal.store.subscriptions.requests import MAX_DELAY_MS, MAX_LEASES
from shoal.types import (
    MAX_VERSION,
    AckDurability,
    Beginning,
    Delivered,
    Limits,
    NackAction,
    ParkedEvent,
    ParkedPage,
    Strategy,
    Subscription,
    SubscriptionType,
    timestamp,
)

DEFAULT_CONSUMER: Final = "default"
REASON_BYTES: Final = 1_000


def _range_of(option: str) -> Meta:
    """State an option's range in OpenAPI. The store enforces it, with a message that names both bounds."""
    least, most = OPTION_RANGES[option]
    return Meta(extra_json_schema={"minimum": least, "maximum": most})


_SETTLED: Final = Meta(max_length=MAX_LEASES, extra_json_schema={"minItems": 1})
"""The number of leases or events that one ack, nack or lease extension may list."""
_Backoffs = Annotated[
    tuple[Annotated[int, _range_of("backoff_ms")], ...], Meta(extra_json_schema={"maxItems": MAX_BACKOFFS})
]
_Wait = Annotated[int, Meta(ge=0, le=60_000, description="How long to wait, in milliseconds.")]
_Leases = Annotated[list[Annotated[str, Meta(min_length=1)]], _SETTLED]
_Start = Beginning | Position
_ParkedPosition = Annotated[
    int,
    Meta(
        ge=1,
        le=MAX_VERSION,
        description="The position of one event. The default is all parked events.",
        extra_json_schema={WITHOUT_DEFAULT: True},
    ),
]


def check_consumer(value: str, limits: Limits, pointer: str = "/consumer") -> None:
    """Check the name of a consumer. Raises InvalidRequest."""
    check_text(value, limits.subscription_name_bytes, pointer)


class Push(msgspec.Struct, frozen=True, kw_only=True):
    """Pushes events to `consumer` as they are stored. At most `prefetch` events are unacknowledged at a time."""

    consumer: Text = DEFAULT_CONSUMER
    prefetch: PageLimit | None = None
    history: History | None = None


class ParkedRead(ReadQuery, frozen=True, kw_only=True):
    """Returns parked events in the order of their positions, beginning after the position `after`."""

    after: Position = 0
    limit: PageLimit | None = None


class Replay(msgspec.Struct, frozen=True, kw_only=True):
    """Redelivers parked events: all by default, the first `limit` events, or the single event at `position`."""

    limit: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=MAX_VERSION,
                description="The maximum number of events to deliver again. The default is all of them.",
                extra_json_schema={WITHOUT_DEFAULT: True},
            ),
        ]
        | None
    ) = None
    position: _ParkedPosition | None = None


class Skip(msgspec.Struct, frozen=True, kw_only=True):
    """Skips all events that are parked or keep holding up their streams, or only the one at `position`."""

    position: _ParkedPosition | None = None


class _Options(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of a subscription. An omitted option keeps its value, or gets its default in a new subscription."""

    ack_timeout_ms: Annotated[int, _range_of("ack_timeout_ms")] | UnsetType = UNSET
    max_in_flight: Annotated[int, _range_of("max_in_flight")] | UnsetType = UNSET
    max_retries: Annotated[int, _range_of("max_retries")] | UnsetType | None = UNSET
    backoff_ms: _Backoffs | UnsetType = UNSET
    strategy: Strategy | UnsetType = UNSET
    ordered: bool | UnsetType = UNSET
    ack_durability: AckDurability | UnsetType = UNSET
    checkpoint_interval_ms: Annotated[int, _range_of("checkpoint_interval_ms")] | UnsetType = UNSET
    consumer_timeout_ms: Annotated[int, _range_of("consumer_timeout_ms")] | UnsetType = UNSET
    pool_size: Annotated[int, _range_of("pool_size")] | UnsetType = UNSET
    retention_hold_max_ms: Annotated[int, _range_of("retention_hold_max_ms")] | UnsetType | None = UNSET
    stall_after_ms: Annotated[int, _range_of("stall_after_ms")] | UnsetType = UNSET

    @property
    def fields(self) -> Mapping[str, Any]:
        """The fields that were sent, by name."""
        given = ((name, getattr(self, name)) for name in self.__struct_fields__)
        return {name: value for name, value in given if value is not UNSET}


class SentOptions(_Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Changes of a subscription. A new `selector` keeps the type, and applies after the response's `checkpoint`.

    Without `force`, the change is refused if the subscription has passed an event that only the new selector matches.
    """

    selector: Any = UNSET
    force: bool | UnsetType = UNSET


class SentSubscription(_Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A new subscription. `type` and `selector` say which events it delivers.

    `start_from` is `beginning` (the default), `end`, or the position after which it begins. `ordered` is true by
    default, unless the strategy is `round_robin`. Without `max_retries`, an ordered subscription retries without end.
    """

    type: SubscriptionType
    selector: Any = UNSET
    start_from: _Start | UnsetType = UNSET


class SentPull(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A consumer's request for up to `count` events. If no event is available, the server waits up to `wait_ms`.

    The events of `busy_streams` are left for a later pull.
    """

    count: PageLimit | None = None
    wait_ms: _Wait = 0
    consumer: Text = DEFAULT_CONSUMER
    busy_streams: Annotated[list[Text], msgspec.Meta(max_length=MAX_BUSY_STREAMS)] = []


class EventName(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies an event by its stream and version."""

    stream_id: Text
    version: Version


class Acks(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Acknowledges processed events. Send exactly one of the fields.

    `position` acknowledges the delivered events up to that position, except those that wait for a requested retry or
    behind one. It covers earlier pulls only if each later pull has had their last lease in `Shoal-Received`. It is
    refused where it could settle another consumer's events, as with any strategy but `single`.
    """

    leases: _Leases | UnsetType = UNSET
    position: Position | UnsetType = UNSET
    events: Annotated[list[EventName], _SETTLED] | UnsetType = UNSET

    def check(self, limits: Limits) -> None:
        """Raise InvalidRequest unless exactly one field is set and all stream ids are valid."""
        if sum(given is not UNSET for given in (self.leases, self.position, self.events)) != 1:
            raise InvalidRequest("send exactly one of `leases`, `position` and `events`", pointer="")
        for index, event in enumerate(self.events or ()):
            check_stream_id(event.stream_id, limits, f"/events/{index}/stream_id")


class SentNack(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Reports events that could not be processed. `leases` identifies the events.

    The action `retry` delivers them again after `delay_ms`, which defaults to the subscription's `backoff_ms`. `park`
    sets them aside, and `skip` treats them as processed.
    """

    leases: _Leases
    action: NackAction = "retry"
    delay_ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] | None = None
    reason: Annotated[str, Meta(max_length=REASON_BYTES, extra_json_schema=NO_NUL)] = ""

    def check(self) -> None:
        """Raise InvalidRequest if `reason` is too long or is not valid text."""
        if self.reason:
            check_text(self.reason, REASON_BYTES, "/reason")


class SentExtension(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The leases to extend, because their events are still being processed."""

    leases: _Leases


class SentReset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The new starting point of a subscription: `beginning`, `end`, or the position after which delivery begins."""

    to: _Start


class SentWait(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Waits up to `wait_ms` until the subscription has acknowledged or skipped each of its events up to `position`.

    With `stream_id`, only that stream's events count.
    """

    position: Position
    wait_ms: _Wait = 0
    stream_id: Text | None = None


class SentKeepAlive(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A consumer's keep-alive request. The server holds the request open for `wait_ms`."""

    consumer: Text
    wait_ms: _Wait = 0


class SentLeave(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the consumer that is leaving the subscription."""

    consumer: Text


class StoredSubscription(msgspec.Struct, frozen=True, kw_only=True):
    """A subscription. All its events up to the position `checkpoint` have been processed, parked or skipped."""

    name: str
    type: SubscriptionType
    selector: Any
    start_from: Beginning | int
    ack_timeout_ms: int
    max_in_flight: int
    max_retries: int
    backoff_ms: tuple[int, ...]
    strategy: Strategy
    ordered: bool
    ack_durability: AckDurability
    checkpoint_interval_ms: int
    consumer_timeout_ms: int
    pool_size: int
    retention_hold_max_ms: int | None
    stall_after_ms: int
    checkpoint: int
    created: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


def stored(subscription: Subscription) -> StoredSubscription:
    """Convert a subscription to a response body."""
    options = msgspec.structs.asdict(subscription.options)
    options[PAUSE] = subscription.options.stall_after_ms
    return StoredSubscription(
        name=subscription.name,
        type=subscription.type,
        selector=subscription.selector,
        start_from=subscription.start_from,
        **options,
        checkpoint=subscription.checkpoint,
        created=timestamp(subscription.created_us),
    )


class RestartedSubscription(StoredSubscription, frozen=True, kw_only=True, omit_defaults=True):
    """A subscription after a reset.

    `events_removed` says that it starts at the beginning, but retention or scavenging has removed events that it could
    have selected.
    """

    events_removed: bool = False


class SubscriptionList(msgspec.Struct, frozen=True):
    """Subscriptions, sorted by name."""

    subscriptions: list[StoredSubscription]


class DeliveredEvent(RecordedEvent, frozen=True, kw_only=True):
    """A delivered event. `lease` is needed to acknowledge it; `attempt` is 1 for its first delivery."""

    lease: str
    attempt: int


class DeliveredEvents(msgspec.Struct, frozen=True):
    """The events for this consumer, in ascending order of position."""

    events: list[DeliveredEvent]


def delivered(event: Delivered, media: str) -> DeliveredEvent:
    """Convert a leased event to a response body for the media type `media`."""
    return event_json.event_as(
        partial(DeliveredEvent, lease=event.lease, attempt=event.attempt), event, media
    )


class ParkedEventBody(RecordedEvent, frozen=True, kw_only=True):
    """A parked event, with the reason for parking and its delivery count. `replaying` is always false."""

    reason: str
    attempts: int
    replaying: bool


class ParkedEvents(msgspec.Struct, frozen=True):
    """A page of parked events. `next` is the value of `after` for the next page, or null on the last page."""

    events: list[ParkedEventBody]
    next: int | None


def parked_page(page: ParkedPage, media: str) -> ParkedEvents:
    """Convert a page of parked events to a response body for the media type `media`."""
    return ParkedEvents([_parked_body(event, media) for event in page.events], page.next)


def _parked_body(event: ParkedEvent, media: str) -> ParkedEventBody:
    shape = partial(ParkedEventBody, reason=event.reason, attempts=event.attempts, replaying=event.replaying)
    return event_json.event_as(shape, event, media)
