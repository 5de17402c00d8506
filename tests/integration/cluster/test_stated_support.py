"""Tests that the client believes what a node says it supports, whatever the text of the node's error is."""

from __future__ import annotations

from typing import get_args

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

import shoal
from shoal.errors import InvalidRequest, NotFound, ShoalError
from shoal.features.alarms.rules import AlarmRule, SilentCondition, UnchangedCondition
from shoal.http.protocol import problems
from shoal.model.capabilities import SUPPORTS, Capability
from tests.support.fixtures.cluster import in_process_cluster

RULE = AlarmRule(SilentCondition("s", ("t",)), for_ms=1000)
EVENTS = [shoal.NewEvent("t", 1)]
CALLS = {
    "alarm-filters": (lambda store: store.alarms.set("a", RULE), InvalidRequest, "unknown field"),
    "archives": (
        lambda store: store.retention.set("s", max_count=1, archive="usb"),
        InvalidRequest,
        "unknown field `archive`",
    ),
    "calendar-series": (
        lambda store: store.series("s", "n", every="1d"),
        InvalidRequest,
        "is not a parameter",
    ),
    "causation": (lambda store: store.causation.get_cause("id"), NotFound, "nothing is at"),
    "connectors": (lambda store: store.outputs.list(), NotFound, "nothing is at"),
    "full-queries": (
        lambda store: store.streams.read_events(shoal.EventFilter(types=("a,b",)), direction="backward"),
        InvalidRequest,
        "is not a parameter",
    ),
    "selector-changes": (
        lambda store: store.subscriptions.update("s", selector="t"),
        InvalidRequest,
        "unknown field `selector`",
    ),
    "series-offset": (
        lambda store: store.series("s", "n", every="8h", offset="6h"),
        InvalidRequest,
        "is not a parameter",
    ),
    "stream-waits": (
        lambda store: store.subscriptions.wait_for("s", 1, stream_id="t"),
        InvalidRequest,
        "unknown field `stream_id`",
    ),
    "skip-known": (
        lambda store: store.streams.append("s", shoal.ANY_VERSION, EVENTS, skip_known=True),
        InvalidRequest,
        "is not a parameter",
    ),
    "time-mean": (lambda store: store.series("s", "n", time_mean=True), InvalidRequest, "is not a parameter"),
    "unchanged-alarms": (
        lambda store: store.alarms.set("a", AlarmRule(UnchangedCondition("n"), for_ms=1000)),
        InvalidRequest,
        "Invalid value 'unchanged'",
    ),
}
"""For each capability: a call that needs it, and the error and text with which a release without it refuses."""


async def error_from(call, refusal: ShoalError, supports: str | None) -> ShoalError:
    """Return what `call` raises if the node refuses it, and states `supports`."""

    async def refuse(_request: web.Request) -> web.Response:
        response = problems.respond(refusal)
        del response.headers[SUPPORTS]
        response.headers.update({} if supports is None else {SUPPORTS: supports})
        return response

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", refuse)
    async with Server(app) as server, shoal.connect(str(server.make_url(""))) as store:
        with pytest.raises(ShoalError) as raised:
            await call(store)
    return raised.value


@pytest.mark.sampled
@pytest.mark.parametrize("capability", CALLS)
async def test_the_text_of_an_error_matters_only_if_the_node_states_nothing(capability: str) -> None:
    call, kind, text = CALLS[capability]
    released, reworded = kind(text, pointer="skip_known"), kind("non")
    others = ", ".join(set(get_args(Capability)) - {capability})
    assert "update" in (await error_from(call, released, None)).detail
    assert "update" in (await error_from(call, reworded, others)).detail
    assert (await error_from(call, released, f"future, {others}, {capability}")).detail == text
    assert (await error_from(call, reworded, None)).detail == "non"


@pytest.mark.slow
async def test_a_follower_passes_on_what_its_leader_supports(tmp_path, monkeypatch) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        follower = next(each for each in cluster.up.values() if each is not leader)
        reply = await follower.http.call("POST", "/v1/alarms/missing/test")
    assert reply.status == 404
    assert reply.headers[SUPPORTS].split(", ") == list(get_args(Capability))
