"""Tests for `POST /v1/appends` and concurrent appends: each append in a batch behaves as if it were sent alone."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import aiohttp
import pytest

import shoal
from shoal import ANY_VERSION, NO_STREAM, NewEvent, telemetry
from shoal.errors import Forbidden, InvalidRequest
from shoal.http.protocol.bodies import LARGE_BYTES
from shoal.security.tokens import TokenFile
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")

EVENT = {"event_type": "t", "data": 1}


def to(stream_id: str, **fields: Any) -> dict[str, Any]:
    return {"stream_id": stream_id, "events": [EVENT]} | fields


async def test_each_append_has_the_outcome_that_it_would_have_alone(server: HttpNode) -> None:
    known = EVENT | {"event_id": "known"}
    appends = [
        to("a", events=[known], expected_version=NO_STREAM),
        to("a", expected_version=NO_STREAM),
        to("a", expected_version=0),
        to("a", events=[known]),
        to("a", events=[known, EVENT], skip_known=True),
        to("$system"),
        to("b", events=[EVENT, {"event_type": "t"}]),
        to("b", expected_version=-3),
        to("b", events=[]),
        to("b"),
    ]
    other = await server.fresh()
    alone = []
    for each in appends:
        body = {name: value for name, value in each.items() if name != "stream_id"}
        reply = await other.call("POST", f"/v1/streams/{each['stream_id']}", body)
        alone.append({"appended" if reply.status < 300 else "problem": reply.json})
    shared = await server.call("POST", "/v1/appends", {"appends": appends})
    outcomes = shared.json["outcomes"]
    assert [sorted(each) for each in outcomes] == [sorted(each) for each in alone]
    assert shared.status == 200
    for one, expected in zip(without_positions(outcomes), without_positions(alone), strict=True):
        assert one == expected
    stored = (await server.call("GET", "/v1/streams/b")).json["events"]
    assert [event["position"] for event in stored] == [outcomes[-1]["appended"]["position"]]


async def test_each_append_has_the_limits_that_it_would_have_alone(tmp_path: Path) -> None:
    appends = [
        to("a", events=[EVENT | {"data": "x" * 100}]),
        to("a", events=[EVENT] * 3),
        to("a", events=[EVENT | {"event_type": "t" * 9}]),
        to("a", events=[EVENT | {"tags": ["x", "y"]}]),
        to("a", events=[EVENT | {"event_id": "same"}] * 2),
        to("a" * 9),
    ]
    limits = {"event_bytes": 100, "events_per_append": 2, "event_type_bytes": 8, "stream_id_bytes": 8}
    async with running_node(tmp_path, {"limits": limits | {"tags_per_event": 1}}) as node:
        outcomes = (await node.call("POST", "/v1/appends", {"appends": appends})).json["outcomes"]
        for sent, outcome in zip(appends, outcomes, strict=True):
            alone = await node.call("POST", f"/v1/streams/{sent['stream_id']}", {"events": sent["events"]})
            assert (outcome["problem"]["code"], outcome["problem"]["pointer"]) == (
                alone.code,
                alone.json["pointer"],
            )


def without_positions(outcomes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns the outcomes with positions blanked, as appends to different streams may be stored in any order."""
    return [(each.get("appended") or each["problem"]) | {"position": None} for each in outcomes]


@pytest.mark.parametrize(
    ("appends", "code"),
    [
        ([], "invalid-request"),
        ([to("a"), to("b", unknown=1)], "invalid-request"),
        ([to("a")] * 257, "body-too-large"),
        ([to("a"), to("b", events=[EVENT | {"data": "x" * LARGE_BYTES}])], "body-too-large"),
    ],
    ids=["empty", "unknown field", "too many", "too large"],
)
async def test_a_malformed_or_oversized_request_stores_nothing(
    server: HttpNode, appends: Any, code: str
) -> None:
    assert (await server.call("POST", "/v1/appends", {"appends": appends})).code == code
    assert (await server.call("GET", "/v1/events")).json["events"] == []


async def test_an_append_that_spoils_the_body_fails_alone(shared_node: HttpNode) -> None:
    def nested(depth: int) -> Any:
        return [nested(depth - 1)] if depth else 1

    async with shoal.connect(shared_node.url) as store:
        calls = [store.streams.append("deep", ANY_VERSION, [NewEvent("t", nested(n))]) for n in (64, 65)]
        calls.append(store.streams.append("deep", -9, [NewEvent("t", 1)]))
        good, *bad = await asyncio.gather(*calls, return_exceptions=True)
    assert good == 0
    assert [type(error) for error in bad] == [InvalidRequest] * 2


async def test_the_client_keeps_order_options_and_access_checks(tmp_path: Path) -> None:
    token = await asyncio.to_thread(TokenFile(tmp_path).add, "append", streams=["mine-*"])
    admin = await asyncio.to_thread(TokenFile(tmp_path).add, "admin")
    known, new = NewEvent("t", b"\xff", event_id="known"), NewEvent("t", 1)
    async with running_node(tmp_path) as node, shoal.connect(node.url, token=token) as store:
        append = store.streams.append
        first, refused, skipping, conflict, *more = await asyncio.gather(
            append('mine-"/é', NO_STREAM, [known]),
            append("theirs", ANY_VERSION, [new]),
            append('mine-"/é', ANY_VERSION, [known, new], skip_known=True),
            append('mine-"/é', 7, [new]),
            *(append("mine-2", version - 1, [new]) for version in range(20)),
            return_exceptions=True,
        )
        headers = {"Authorization": f"Bearer {admin}"}
        metrics = (await node.call("GET", "/metrics", headers=headers)).body.decode().splitlines()
        assert (await node.call("GET", "/v1/streams/theirs", headers=headers)).status == 404
    assert (first, first.stream_id, skipping, skipping.skipped) == (0, 'mine-"/é', 1, 1)
    assert isinstance(refused, Forbidden)
    assert (conflict.expected, conflict.actual, conflict.outcome) == (7, 1, "not-applied")
    assert more == list(range(20))
    answers = {line.split('"')[1]: float(line.split()[-1]) for line in metrics if "answers_total{" in line}
    assert (answers["403"], answers["409"], answers.get("201")) == (1, 1, 22)


async def test_a_cancelled_request_reports_the_end_of_each_append(server: HttpNode) -> None:
    ended: list[str] = []

    def observe(event: Any, _measurements: Any, metadata: Any, _config: Any) -> None:
        if event == telemetry.STREAM_WRITE_START:
            asyncio.current_task().cancel()  # imitate a shutdown, which cancels unfinished requests
        else:
            ended.append(metadata["stream_id"])

    telemetry.attach("cancelling", telemetry.STREAM_WRITE, observe)
    try:
        with pytest.raises(aiohttp.ClientError):
            await server.call("POST", "/v1/appends", {"appends": [to("a"), to("$"), to("b"), to("c")]})
        await eventually(lambda: len(ended), equal_to(3))
    finally:
        telemetry.detach("cancelling")
    assert sorted(ended) == ["a", "b", "c"]
