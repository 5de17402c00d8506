"""The route that accepts many independent appends in one request, to reduce the HTTP overhead per append."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from shoal.errors import BodyTooLarge, ShoalError
from shoal.http.formats import responses
from shoal.http.protocol import bodies, negotiation, preconditions, problems
from shoal.http.protocol.context import Call, Context
from shoal.http.protocol.params import ExpectedVersion, NoQuery, ReuseIds, SkipKnown, Text
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.http.routes.store.append import SentEvent, propose_all
from shoal.model.encoding.names import check_writable_stream_id
from shoal.model.encoding.strict_json import check_json
from shoal.model.machine.commands import Write
from shoal.store.local import LocalStore
from shoal.types import ANY_VERSION, JSON, AppendedMany

_ENVELOPE_DEPTH: Final = 5
"""The number of JSON objects and arrays that enclose an event's payload in the request body."""

_log = logging.getLogger(__name__)


class SentAppend(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An append to one stream. It succeeds only if the stream is at `expected_version`."""

    stream_id: Text
    events: list[SentEvent]
    expected_version: ExpectedVersion = ANY_VERSION
    reuse_ids: ReuseIds | None = None
    skip_known: SkipKnown = False


class SentAppends(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Appends that succeed or fail independently. Appends to the same stream run in the given order."""

    appends: Annotated[list[SentAppend], Meta(min_length=1)]


class AppendOutcome(msgspec.Struct, frozen=True):
    """The outcome of one append in a request with several appends.

    `appended` is set on success. Otherwise `problem` contains the error that a separate request for this append would
    have returned.
    """

    appended: responses.Appended | UnsetType = UNSET
    problem: dict[str, Any] | UnsetType = UNSET


class AppendOutcomes(msgspec.Struct, frozen=True):
    """One outcome for each append, in the order of the request."""

    outcomes: list[AppendOutcome]


ROUTES: Final = RouteTable()


@ROUTES.add(
    "POST",
    "/appends",
    "append",
    "Send independent appends in one request",
    Response("Each append has its own outcome, which may be a failure", AppendOutcomes, (JSON,)),
    Body(SentAppends, (JSON,)),
    problems=(BodyTooLarge,),
)
async def append_each(call: Call, query: NoQuery) -> web.StreamResponse:
    """Run independent appends. The status is 200 even if some of them fail."""
    appends = await _read(call)
    store = call.store
    started = deque([(sent, _start(call, store, sent)) for sent in appends])
    outcomes = []
    try:
        while started:
            outcomes.append(await _finish(call, *started.popleft()))
    finally:
        for _, result in started:
            if not isinstance(result, ShoalError):
                abandon(result)
    return call.respond(AppendOutcomes(outcomes), headers=call.context.response_headers(store))


async def _read(call: Call) -> list[SentAppend]:
    """Read and decode the body. Its size limit is low, so that it can be decoded on the event loop."""
    limits = call.context.limits
    raw = await call.context.bodies.read(call.request, call.share, min(bodies.LARGE_BYTES, limits.body_bytes))
    negotiation.body_type(call.request.headers.get("Content-Type"), (JSON,))
    check_json(raw, bodies.deeper(limits, _ENVELOPE_DEPTH))
    appends = bodies.decode_checked(raw, SentAppends).appends
    if len(appends) > limits.writes_per_append:
        raise BodyTooLarge(
            f"the request has {len(appends)} appends, but the limit is {limits.writes_per_append}",
            pointer="/appends",
        )
    return appends


def _start(call: Call, store: LocalStore, sent: SentAppend) -> Awaitable[AppendedMany] | ShoalError:
    """Check and submit one append. Return its pending result, or the reason why it is refused."""
    context = call.context
    try:
        check_writable_stream_id(sent.stream_id, context.limits)
        call.access.check(sent.stream_id)
        expected = preconditions.check_expected_version(sent.expected_version, "expected_version")
        write = Write(
            sent.stream_id, expected, propose_all(sent.events, context.limits, context.ids, "/events")
        )
        reuse_ids = () if sent.reuse_ids is None else (sent.reuse_ids,)
        return store.streams.append_proposed([write], None, reuse_ids, skip_known=sent.skip_known)
    except ShoalError as error:
        return error


async def _finish(
    call: Call, sent: SentAppend, result: Awaitable[AppendedMany] | ShoalError
) -> AppendOutcome:
    if isinstance(result, ShoalError):
        return _failed(call, sent, result)
    try:
        done = (await result).results[0]
    except ShoalError as error:
        return _failed(call, sent, error)
    skipped = done.skipped if sent.skip_known else UNSET
    return AppendOutcome(
        responses.Appended(
            sent.stream_id, done.first_version, int(done), done.position, done.duplicate, skipped
        )
    )


def _failed(call: Call, sent: SentAppend, error: ShoalError) -> AppendOutcome:
    count_failure(call.context, sent.stream_id, error)
    return AppendOutcome(problem=msgspec.json.decode(problems.encode(error)))


def count_failure(context: Context, stream_id: str, error: ShoalError) -> None:
    """Count and log the failure of one append among several, as if it were the response to a request."""
    status = problems.status_of(error)
    context.requests[status] += 1
    if status == 500:
        _log.error("an append to %r failed", stream_id, exc_info=error)


def abandon(result: Awaitable[AppendedMany]) -> None:
    """Cancel a submitted append. It is started first, because only a running coroutine can handle a cancellation."""
    waiting = asyncio.ensure_future(result)
    waiting.get_loop().call_soon(waiting.cancel)
