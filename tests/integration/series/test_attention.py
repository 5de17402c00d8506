"""`/v1/attention` lists the sensors that report a hazard, have failed or have a low battery."""

from __future__ import annotations

import pytest

from shoal.sensors.latest import attention
from tests.support.fixtures.http_node import HttpNode, running_node


@pytest.fixture
async def node(tmp_path):
    async with running_node(tmp_path) as started:
        yield started


async def send(node: HttpNode, stream: str, event_type: str = "message", **data) -> None:
    await node.call("POST", f"/v1/streams/{stream}", [{"event_type": event_type, "data": data}])


async def needs(node: HttpNode) -> list[tuple[str, ...]]:
    streams = (await node.call("GET", "/v1/attention")).json["streams"]
    return [(each["stream_id"], *(field["field"] for field in each["fields"])) for each in streams]


async def test_the_most_urgent_come_first_with_only_their_urgent_fields(node: HttpNode) -> None:
    await send(node, "a", temperature=20, battery=3)
    await send(node, "b", temperature=-127, humidity=40)
    await send(node, "c", smoke=True, gas=False)
    await send(node, "door", contact=False, battery=90)
    assert await needs(node) == [("c", "smoke"), ("b", "temperature"), ("a", "battery")]


async def test_a_need_ends_with_a_delete_or_with_an_event_of_any_type(node: HttpNode) -> None:
    for name in "ab":
        await send(node, name, "alarmed", smoke=True)
    assert len(await needs(node)) == 2
    await send(node, "a", "cleared", smoke=False)
    await node.call("DELETE", "/v1/streams/b")
    assert await needs(node) == []


async def test_requests_share_the_first_pass_and_then_read_only_what_has_changed(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(attention, "STEP_STREAMS", 2)
    async with running_node(tmp_path) as node:
        for name in "abcde":
            await send(node, name, smoke=name == "e")
    async with running_node(tmp_path) as node:
        pages = [(await node.call("GET", "/v1/attention")).json for _ in range(3)]
        assert [(len(each["streams"]), each["complete"]) for each in pages] == [
            (0, False),
            (0, False),
            (1, True),
        ]
        await send(node, "d", smoke=True)
        assert await needs(node) == [("d", "smoke"), ("e", "smoke")]
