"""Tests the `skip_known` option over HTTP, which makes an append skip events that are already stored."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import HttpNode

pytestmark = pytest.mark.asyncio(loop_scope="module")


def batch(ids: str) -> list[dict[str, Any]]:
    return [{"event_type": "t", "data": 1, "event_id": each} for each in ids]


async def test_skip_known_is_accepted_in_the_query_or_body_and_skipped_events_are_counted(
    server: HttpNode,
) -> None:
    writes = [{"stream_id": "s", "events": batch("cde")}]
    for path, body, status, skipped in (
        ("streams/s?skip_known=true", batch("a"), 201, 0),
        ("streams/s", {"events": batch("abc"), "skip_known": True}, 201, 1),
        ("streams/s?skip_known=true", batch("ca"), 200, 2),
        ("append?skip_known=true", {"writes": writes}, 201, 1),
        ("append", {"writes": writes, "skip_known": True}, 200, 3),
        ("streams/s?skip_known=false", batch("ef"), 409, None),
        ("streams/s?skip_known=true", {"events": batch("ef"), "skip_known": False}, 400, None),
    ):
        reply = await server.call("POST", f"/v1/{path}", body)
        assert (reply.status, reply.json.get("skipped")) == (status, skipped), path
    reply = await server.call("POST", "/v1/streams/s?skip_known=true", batch("ef"))
    assert (await server.call("GET", reply.headers["Location"])).json["event_id"] == "f"


@pytest.mark.slow
async def test_a_follower_forwards_skip_known_and_stores_the_same_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        await leader.http.append("s", *batch("ab"))
        reply = await cluster.up["n2"].http.append("s?skip_known=true", *batch("bc"))
        assert (reply.status, reply.json["skipped"]) == (201, 1)
        for member in cluster.up.values():
            page = (await member.http.call("GET", "/v1/streams/s")).json
            assert [event["event_id"] for event in page["events"]] == ["a", "b", "c"]
