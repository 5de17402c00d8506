"""The health checks of new firmware, against a real node. No update is kept unless they pass."""

from __future__ import annotations

import asyncio
from functools import partial

from shoal_device.updates.gate import Gate
from shoal_device.updates.service import request_local_store
from tests.support.fixtures.board_files import board_paths, publish
from tests.support.fixtures.http_node import running_node


async def test_a_working_node_passes_and_has_the_trial_event_once(tmp_path):
    system = await asyncio.to_thread(lambda: publish(board_paths(tmp_path / "board")))
    async with running_node(tmp_path / "store") as node:
        gate = Gate(partial(request_local_store, {"SHOAL_URL": node.url}))
        before = await gate.connectivity(system)
        assert before.quorum
        assert [await gate.examine(system, before) for _ in range(2)] == [None, None]
        events = (await node.call("GET", "/v1/streams/firmware-barn")).json["events"]
    assert [event["event_type"] for event in events] == ["firmware_tried"]
