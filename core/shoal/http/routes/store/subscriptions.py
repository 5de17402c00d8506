"""Routes that create and change subscriptions, deliver and acknowledge events, and manage parked events.

A token that is limited to some streams may use only subscriptions of the type `stream`, and only for those streams.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any, Final
from urllib.parse import unquote

from aiohttp import web
from msgspec import UNSET
from msgspec.structs import asdict

from shoal.base.findings import one_per_cause
from shoal.errors import (
    AlreadyExists,
    BodyTooLarge,
    EventParked,
    Forbidden,
    InvalidRequest,
    LeaseExpired,
    NotFound,
    ShoalError,
    TooBusy,
)
from shoal.http.formats import sse
from shoal.http.formats import subscription_bodies as bodies
from shoal.http.protocol import negotiation
from shoal.http.protocol.auth import Access
from shoal.http.protocol.budget import FREE_BYTES
from shoal.http.protocol.context import Call
from shoal.http.protocol.pacing import LARGE_BYTES, LargeResponse
from shoal.http.protocol.params import NoQuery, ReadQuery, whole
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.model.capabilities import ACTIVE_CONSUMER, AS_OF, CREATED, DEFAULTS, PULL_ID, RECEIVED
from shoal.model.response_json import (
    AllStats,
    Attended,
    Checkpoint,
    FailingEvents,
    Processed,
    Replayed,
    Skipped,
)
from shoal.store.api import SubscriptionCheck
from shoal.store.common.read_memory import charged_to
from shoal.store.subscriptions.subscriptions import LocalSubscriptions
from shoal.system.aiohttp_private import REQUEST_ID
from shoal.types import Delivered, ParkedPage, SubscriptionStats

_ONE: Final = "/subscriptions/{name}"
_SETTLED: Final = Response(
    "The events are acknowledged; this is durable unless `ack_durability` is `lazy`", Checkpoint
)

# The routes that may wait for minutes accept only bodies of `FREE_BYTES`, which hold none of the memory budget.
ROUTES: Final = RouteTable(problems=(NotFound,))


@ROUTES.add(
    "GET",
    "/subscriptions",
    "read",
    "List subscriptions",
    Response("All subscriptions that the token may use", bodies.SubscriptionList),
    problems=(),
)
async def listing(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with all subscriptions that the token may use."""
    found = await call.store.subscriptions.list()
    own = [bodies.stored(each) for each in found if call.access.allows_subscription(each.type, each.selector)]
    return call.respond_with_data(bodies.SubscriptionList(own))


@ROUTES.add(
    "GET",
    "/subscription-stats",
    "read",
    "Get the progress of all subscriptions",
    Response("The progress of each subscription that the token may use", AllStats),
    problems=(),
    by_leader=True,
)
async def all_stats(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with the progress of all subscriptions that the token may use."""
    subscriptions = call.store.subscriptions
    own = await own_names(call)
    stats = [each for each in await subscriptions.all_stats() if each.name in own]
    findings = await subscriptions.progress.findings(call.access.allows_subscription)
    own_findings = [each for each in findings if each.kind.startswith("subscription-")]
    return call.respond_with_data(AllStats(stats, one_per_cause(own_findings)))


@ROUTES.add(
    "PUT",
    _ONE,
    "append",
    "Create a subscription",
    {
        201: Response("The subscription was created", bodies.StoredSubscription, headers=("Location",)),
        200: Response("The subscription already existed with the same definition", bodies.StoredSubscription),
    },
    Body(bodies.SentSubscription),
    problems=(AlreadyExists, BodyTooLarge, NotFound),
    headers=(AS_OF,),
)
async def create(call: Call, query: NoQuery) -> web.StreamResponse:
    """Create a subscription. Also succeeds if it exists with the same definition."""
    sent = await call.decoded(bodies.SentSubscription)
    _check_own(call.access, sent.type, sent.selector)
    # A program keeps the defaults of the client that it was written for. Any program may send one of the first two
    # headers, but shoal's client always sends both.
    given = call.request.headers
    is_former_client = REQUEST_ID in given and AS_OF in given and DEFAULTS not in given
    try:
        made, new = await call.store.subscriptions.create_or_find(
            call.subscription, sent.fields, _number(call, AS_OF), keeps_order=not is_former_client
        )
    except AlreadyExists as error:
        if call.access.patterns and call.subscription not in await own_names(call):
            # Replace the original error, which would reveal details of a subscription that the token may not use.
            raise AlreadyExists(
                f"the name {call.subscription!r} belongs to a subscription that the token may not use: choose another",
                subscription=call.subscription,
            ) from error
        raise
    headers = {"Location": call.request.raw_path.partition("?")[0]} if new else None
    return call.respond(bodies.stored(made), status=201 if new else 200, headers=headers)


@ROUTES.add(
    "GET", _ONE, "read", "Get a subscription", Response("The subscription", bodies.StoredSubscription)
)
async def show(call: Call, query: ReadQuery) -> web.StreamResponse:
    """One subscription."""
    return call.respond_with_data(bodies.stored(await (await _own(call)).get(call.subscription)))


@ROUTES.add(
    "PATCH",
    _ONE,
    "append",
    "Change the options or the selector of a subscription",
    Response("The subscription", bodies.StoredSubscription),
    Body(bodies.SentOptions),
    by_leader=True,
)
async def change(call: Call, query: NoQuery) -> web.StreamResponse:
    """Change a subscription. Only the leader knows from which checkpoint a new selector applies."""
    sent = await call.decoded(bodies.SentOptions)
    changed = await call.store.subscriptions.change(call.subscription, sent.fields, _check_of(call))
    return call.respond(bodies.stored(changed))


@ROUTES.add(
    "DELETE",
    _ONE,
    "append",
    "Delete a subscription",
    Response("The subscription is deleted"),
    headers=(CREATED,),
)
async def delete(call: Call, query: NoQuery) -> web.StreamResponse:
    """Delete a subscription and its parked events."""
    await call.store.subscriptions.unsubscribe(
        call.subscription, check=_check_of(call), created_us=_number(call, CREATED)
    )
    return web.Response(status=204)


def _number(call: Call, header: str) -> int | None:
    return None if (text := call.header(header)) is None else whole(header, text)


@ROUTES.add(
    "POST",
    f"{_ONE}/pull",
    "consume",
    "Pull events",
    Response("The delivered events, possibly none", bodies.DeliveredEvents),
    Body(bodies.SentPull, max_bytes=FREE_BYTES),
    problems=(NotFound, AlreadyExists),
    headers=(PULL_ID, ACTIVE_CONSUMER, RECEIVED),
    by_leader=True,
    interruptible=True,
)
async def pull(call: Call, query: NoQuery) -> web.StreamResponse:
    """Lease events to a consumer. Stops waiting for events when the client disconnects."""
    sent = await call.decoded(bodies.SentPull)
    bodies.check_consumer(sent.consumer, call.context.limits)
    return await _respond_with_leases(call, await _lease(call, sent))


async def _lease(call: Call, sent: bodies.SentPull) -> list[Delivered]:
    """Lease events, or return an empty list if the server shuts down first."""
    count = call.page_limit(sent.count)
    # A client sends the same key when it repeats a pull, so that the node can tell the repeat from a new pull.
    key = call.header(PULL_ID) or ""
    busy = {"busy_streams": sent.busy_streams} if sent.busy_streams else {}

    # One coroutine does both the access check and the pull, so the subscription cannot be replaced between them.
    async def pulled() -> list[Delivered]:
        with charged_to(call.reads):
            events = await (await _own(call)).pull(
                call.subscription,
                count,
                sent.wait_ms,
                sent.consumer,
                key,
                former=_former(call),
                received=call.header(RECEIVED) or "",
                **busy,
            )
        await _check_streams(call, events)
        # Keep the read's part of the memory budget for the response: once for the events, and once for their encoded
        # form. If that does not fit, encoding the response raises TooBusy.
        if (size := sum(len(event.data_raw) for event in events)) > LARGE_BYTES:
            call.reads.hold(2 * size)
        return events

    return await call.long_poll(pulled(), []) if sent.wait_ms else await pulled()


def _former(call: Call) -> str:
    """Return the consumer that the caller has last seen active, or ""."""
    # With the strategy `single`, only the *active* consumer gets events. A new leader learns from this header which one
    # that was, so that it keeps its turn.
    if name := unquote(call.header(ACTIVE_CONSUMER) or ""):
        bodies.check_consumer(name, call.context.limits, ACTIVE_CONSUMER)
    return name


async def _check_streams(call: Call, events: list[Delivered]) -> None:
    """Release the events and raise Forbidden if the selector was changed to another's stream while the call waited."""
    if call.access.patterns and not all(call.access.allows(event.stream_id) for event in events):
        await call.store.subscriptions.release_leases(call.subscription, [event.lease for event in events])
        raise Forbidden("the subscription now selects a stream that the token does not grant")


async def _respond_with_leases(call: Call, events: list[Delivered]) -> web.StreamResponse:
    """Respond with the events, and release their leases if sending fails. Raises ConnectionError, TooBusy."""
    leases = [event.lease for event in events]
    try:
        if call.disconnected:
            raise ConnectionResetError("the client disconnected before the response was sent")
        response = call.respond_with_data(
            bodies.DeliveredEvents([bodies.delivered(event, call.media) for event in events])
        )
        # The events are encoded now, and need not stay in memory while a slow client reads.
        del events
        # A large response is sent in parts. Doing that here lets a failure on the way release the leases.
        if isinstance(response, LargeResponse):
            await call.send(response)
    except (ConnectionError, TooBusy, asyncio.CancelledError):
        with suppress(ShoalError):  # If releasing fails, the events are redelivered when the leases expire.
            await call.store.subscriptions.release_leases(call.subscription, leases)
        raise
    return response


@ROUTES.add(
    "GET",
    f"{_ONE}/events",
    "consume",
    "Receive events live, with `Accept: text/event-stream`",
    Response("Server-sent events, each with a lease", str, (negotiation.SSE,)),
    problems=(NotFound, AlreadyExists),
    by_leader=True,
)
async def push(call: Call, query: bodies.Push) -> web.StreamResponse:
    """Push events to a consumer as they are stored, each with a lease."""
    bodies.check_consumer(query.consumer, call.context.limits, "consumer")
    subscriptions = await _own(call)
    # Raise NotFound now, while an error can still set the HTTP status.
    await subscriptions.get(call.subscription)

    async def checked() -> AsyncGenerator[list[Delivered], None]:
        pushed = subscriptions.push(call.subscription, query.consumer, query.prefetch, _check_of(call))
        async with aclosing(pushed):
            async for events in pushed:
                await _check_streams(call, events)
                yield events

    return await sse.push(call, checked())


@ROUTES.add(
    "POST",
    f"{_ONE}/ack",
    "consume",
    "Acknowledge events",
    _SETTLED,
    Body(bodies.Acks),
    problems=(NotFound, LeaseExpired),
    by_leader=True,
)
async def ack(call: Call, query: NoQuery) -> web.StreamResponse:
    """Acknowledge the given events atomically."""
    sent = await call.decoded(bodies.Acks)
    sent.check(call.context.limits)
    return call.respond(Checkpoint(await _acked(call, sent)))


async def _acked(call: Call, sent: bodies.Acks) -> int:
    subscriptions = await _own(call)
    name = call.subscription
    if sent.leases is not UNSET:
        return await subscriptions.ack_leases(name, sent.leases)
    if sent.position is not UNSET:
        return await subscriptions.ack_through(name, sent.position)
    events = [] if sent.events is UNSET else sent.events
    for event in events:
        call.access.check(event.stream_id)  # otherwise the response would reveal whether the event exists
    return await subscriptions.ack_events(name, [(event.stream_id, event.version) for event in events])


@ROUTES.add(
    "POST",
    f"{_ONE}/nack",
    "consume",
    "Retry, park or skip events",
    Response("The events are queued for a retry, parked or skipped", Checkpoint),
    Body(bodies.SentNack),
    problems=(NotFound, LeaseExpired),
    by_leader=True,
)
async def nack(call: Call, query: NoQuery) -> web.StreamResponse:
    """Retry, park or skip the given events atomically."""
    sent = await call.decoded(bodies.SentNack)
    sent.check()
    checkpoint = await (await _own(call)).nack(
        call.subscription, sent.leases, sent.action, sent.delay_ms, sent.reason
    )
    return call.respond(Checkpoint(checkpoint))


@ROUTES.add(
    "POST",
    f"{_ONE}/extend",
    "consume",
    "Extend the time to process events",
    Response("Each lease is valid for another `ack_timeout_ms` from now", Checkpoint),
    Body(bodies.SentExtension),
    problems=(NotFound, LeaseExpired),
    by_leader=True,
)
async def extend(call: Call, query: NoQuery) -> web.StreamResponse:
    """Renew the given leases atomically."""
    sent = await call.decoded(bodies.SentExtension)
    return call.respond(Checkpoint(await (await _own(call)).extend(call.subscription, sent.leases)))


@ROUTES.add(
    "POST",
    f"{_ONE}/attend",
    "consume",
    "Hold a connection open, so that the server notices at once if the consumer exits",
    Response("The connection stayed open for `wait_ms`", Attended),
    Body(bodies.SentKeepAlive, max_bytes=FREE_BYTES),
    headers=(PULL_ID, ACTIVE_CONSUMER),
    by_leader=True,
    interruptible=True,
)
async def keep_alive(call: Call, query: NoQuery) -> web.StreamResponse:
    """Hold the request open to show that a consumer is alive.

    If the connection closes early, the consumer counts as dead.
    """
    sent = await call.decoded(bodies.SentKeepAlive)
    bodies.check_consumer(sent.consumer, call.context.limits)

    def proves_exit() -> bool:
        # The consumer may be alive if the broken connection was that of a forwarding node, or if this node is stopping.
        return not (call.access.forwarded or call.context.closing.is_set())

    subscriptions = await _own(call)
    attending = subscriptions.keep_alive(
        call.subscription, sent.consumer, sent.wait_ms, _former(call), proves_exit, call.header(PULL_ID) or ""
    )
    return call.respond(Attended(await call.long_poll(attending, None)))


@ROUTES.add(
    "POST",
    f"{_ONE}/leave",
    "consume",
    "Release all events that a consumer has not acknowledged",
    Response("The events will be delivered again"),
    Body(bodies.SentLeave),
    by_leader=True,
)
async def leave(call: Call, query: NoQuery) -> web.StreamResponse:
    """Release all leases of a consumer. Also succeeds if the consumer is not known."""
    sent = await call.decoded(bodies.SentLeave)
    bodies.check_consumer(sent.consumer, call.context.limits)
    await (await _own(call)).leave(call.subscription, sent.consumer)
    return web.Response(status=204)


@ROUTES.add(
    "GET",
    f"{_ONE}/parked",
    "read",
    "List parked events",
    Response("A page of parked events", bodies.ParkedEvents),
)
async def parked(call: Call, query: bodies.ParkedRead) -> web.StreamResponse:
    """Respond with parked events in the order of positions."""
    page = await (await _own(call)).parked_page(call.subscription, query.after, call.page_limit(query.limit))
    # Events may have been parked while the subscription selected another stream.
    own = [event for event in page.events if call.access.allows(event.stream_id)]
    return call.respond_with_data(bodies.parked_page(ParkedPage(own, page.next), call.media))


@ROUTES.add(
    "GET",
    f"{_ONE}/failing",
    "read",
    "List the events that keep failing",
    Response("The first events after `after` that keep failing", FailingEvents),
    by_leader=True,
)
async def failing(call: Call, query: bodies.ParkedRead) -> web.StreamResponse:
    """Respond with the events that have failed at least twice and are still retried, in the order of positions."""
    found = await (await _own(call)).failing(call.subscription, query.after, call.page_limit(query.limit))
    # Events may have failed while the subscription selected another stream.
    return call.respond_with_data(
        FailingEvents([each for each in found if call.access.allows(each.stream_id)])
    )


@ROUTES.add(
    "POST",
    f"{_ONE}/parked/replay",
    "append",
    "Deliver parked events again",
    Response("The number of replayed events", Replayed),
    by_leader=True,
)
async def replay(call: Call, query: bodies.Replay) -> web.StreamResponse:
    """Deliver parked events again."""
    await call.refuse_body("a replay request")
    replayed = await call.store.subscriptions.replay_parked(
        call.subscription, query.limit, _check_of(call), position=query.position
    )
    return call.respond(Replayed(replayed))


@ROUTES.add(
    "POST",
    f"{_ONE}/parked/skip",
    "append",
    "Skip parked events, and those that hold up their streams",
    Response("The number of skipped events", Skipped),
    by_leader=True,
)
async def skip(call: Call, query: bodies.Skip) -> web.StreamResponse:
    """Discard parked events, and those that are retried without end. Other replays are not affected."""
    if await call.body():
        raise InvalidRequest(
            "a skip request must not have a body; to skip one event, pass ?position=", pointer=""
        )
    skipped = await call.store.subscriptions.skip_parked(
        call.subscription, position=query.position, check=_check_of(call)
    )
    return call.respond(Skipped(skipped))


@ROUTES.add(
    "POST",
    f"{_ONE}/reset",
    "append",
    "Restart a subscription after a given position",
    Response("The subscription", bodies.RestartedSubscription),
    Body(bodies.SentReset),
    by_leader=True,
)
async def reset(call: Call, query: NoQuery) -> web.StreamResponse:
    """Restart the subscription's delivery from the given position."""
    sent = await call.decoded(bodies.SentReset)
    changed, removed = await call.store.subscriptions.restart(call.subscription, sent.to, _check_of(call))
    return call.respond(
        bodies.RestartedSubscription(**asdict(bodies.stored(changed)), events_removed=removed)
    )


@ROUTES.add(
    "GET",
    f"{_ONE}/stats",
    "read",
    "Get the progress of a subscription",
    Response("Progress, counters and consumers", SubscriptionStats),
    by_leader=True,
)
async def stats(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with the progress of a subscription and its consumers."""
    return call.respond_with_data(await (await _own(call)).stats(call.subscription))


@ROUTES.add(
    "POST",
    f"{_ONE}/wait",
    "read",
    "Wait until a subscription has processed the events up to a position",
    Response("Whether the events are processed", Processed),
    Body(bodies.SentWait, max_bytes=FREE_BYTES),
    problems=(NotFound, EventParked),
    by_leader=True,
    interruptible=True,
)
async def wait(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond as soon as the events are processed, or after `wait_ms`."""
    sent = await call.decoded(bodies.SentWait)
    if sent.stream_id is not None:
        call.access.check(sent.stream_id)
    waiting = call.store.subscriptions.processed(
        call.subscription, sent.position, sent.wait_ms, _check_of(call), stream_id=sent.stream_id
    )
    return call.respond(await call.long_poll(waiting, Processed(processed=False)))


async def own_names(call: Call) -> set[str]:
    """The names of the subscriptions that the token may use."""
    found = await call.store.subscriptions.list()
    return {each.name for each in found if call.access.allows_subscription(each.type, each.selector)}


def _check_own(access: Access, kind: str, selector: Any) -> None:
    """Raises Forbidden if the token may not use a subscription with this definition."""
    if not access.allows_subscription(kind, selector):
        raise Forbidden(
            f"the token is for the streams {', '.join(access.patterns)}: it may use only subscriptions of type "
            "'stream' that select those streams"
        )


def _check_of(call: Call) -> SubscriptionCheck | None:
    """Return a function that raises Forbidden if the token may not use a given subscription.

    Return None if the token may use all subscriptions.
    """
    access = call.access
    return (lambda found: _check_own(access, found.type, found.selector)) if access.patterns else None


async def _own(call: Call) -> LocalSubscriptions:
    """Check that the token may use the subscription in the URL path, and return the store's subscriptions.

    Call this after reading the request body. Otherwise, while the body arrives, the subscription could be replaced by
    one that the token may not use. Raises Forbidden, NotFound.
    """
    subscriptions = call.store.subscriptions
    check = _check_of(call)
    if check is not None:
        check(await subscriptions.get(call.subscription))
    return subscriptions
