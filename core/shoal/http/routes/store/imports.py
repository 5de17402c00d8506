"""The routes on which `shoal import` and an adoption send their batches."""

from __future__ import annotations

from typing import Final

import msgspec
from aiohttp import web

from shoal.errors import (
    BodyTooLarge,
    EventDeleted,
    EventIdReused,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.http.protocol import bodies
from shoal.http.protocol.auth import Access
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import ExpectedVersion, NoQuery, ReuseIds
from shoal.http.protocol.preconditions import check_expected_version
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.http.routes.store.copies import EVENT_DEPTH, propose_copy
from shoal.model.event_copies import CopiedEvent
from shoal.model.machine.commands import TimedEvent
from shoal.store.common.checks import check_event_count
from shoal.store.common.imports import Placed, Removals
from shoal.store.imports import propose_each
from shoal.types import JSON, Limits


class SentBatch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Events of another store, in their order. The maps have stream ids as keys, and work as in an append."""

    events: list[CopiedEvent]
    expected_versions: dict[str, ExpectedVersion] = {}
    reuse_ids: dict[str, ReuseIds] = {}


class SentBatchWithRemovals(SentBatch, frozen=True, kw_only=True):
    """Events of another store, and what that store has removed."""

    removals: Removals


ROUTES: Final = RouteTable(
    problems=(WrongExpectedVersion, EventIdReused, EventDeleted, StreamTombstoned, BodyTooLarge)
)
_STORED: Final = Response("All events are stored durably", Placed, (JSON,))


@ROUTES.add("POST", "/import", "append", "Import events", _STORED, Body(SentBatch, (JSON,)))
async def import_events(call: Call, query: NoQuery) -> web.StreamResponse:
    """Store all events in list order, or none. An event is skipped if its stream has it, whatever its time."""
    return await _store(call, SentBatch)


@ROUTES.add(
    "POST",
    "/import/with-removals",
    "admin",
    "Import events, and record what their store has removed",
    _STORED,
    Body(SentBatchWithRemovals, (JSON,)),
    all_streams=True,
)
async def import_with_removals(call: Call, query: NoQuery) -> web.StreamResponse:
    """Also let streams without events begin at their original versions, and note the names of removed events."""
    return await _store(call, SentBatchWithRemovals)


async def _store(call: Call, shape: type[SentBatch]) -> web.StreamResponse:
    context = call.context
    raw = await call.body()
    events, sent = await context.bodies.parse(_validate, raw, shape, context.limits, call.access)
    # Free the body's memory before waiting for the commit.
    del raw
    for version in sent.expected_versions.values():
        check_expected_version(version, "/expected_versions")
    removals = sent.removals if isinstance(sent, SentBatchWithRemovals) else None
    return call.respond(
        await call.store.imports.append(events, sent.expected_versions, sent.reuse_ids, removals)
    )


def _validate(
    raw: bytes, shape: type[SentBatch], limits: Limits, access: Access
) -> tuple[list[tuple[str, TimedEvent]], SentBatch]:
    """Return the events with their stream ids, and the rest of the body. Raises Forbidden, InvalidRequest."""
    sent = bodies.decode_events(raw, shape, bodies.deeper(limits, EVENT_DEPTH))
    check_event_count(len(sent.events), limits, "/events")
    for stream_id in dict.fromkeys(each.stream_id for each in sent.events):
        access.check(stream_id)
    events = propose_each(sent.events, lambda each: propose_copy(each, limits))
    sent.events.clear()  # they refer to `raw`, which could otherwise not be freed
    return events, sent
