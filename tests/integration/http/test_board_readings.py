"""`GET /v1/events?board_readings=false` leaves out the board agent's readings, and nothing else."""

from __future__ import annotations

from shoal.model.reads.query import BOARD_READINGS
from shoal_device.minutes import SUMMARISED
from shoal_device.readings import MEASURED
from tests.support.fixtures.http_node import HttpNode, running_node

HIDDEN = [("board-barn", MEASURED), ("board-barn-minutes", SUMMARISED)]
SHOWN = [("board-room", "booked"), ("tank", MEASURED), ("board-barn", "cleaned")]


async def found(node: HttpNode, query: str) -> list[tuple[str, str]]:
    events = (await node.call("GET", f"/v1/events?{query}")).json["events"]
    return [(event["stream_id"], event["event_type"]) for event in events]


async def check_reads(node: HttpNode) -> None:
    assert await found(node, "") == HIDDEN + SHOWN
    assert await found(node, "board_readings=false") == SHOWN
    assert await found(node, "board_readings=false&direction=backward") == SHOWN[::-1]
    assert await found(node, f"board_readings=false&types={MEASURED}") == [("tank", MEASURED)]
    assert await found(node, "board_readings=false&stream_pattern=board-b*") == [("board-barn", "cleaned")]


async def test_readings_are_left_out_in_memory_and_after_a_restart(tmp_path) -> None:
    assert BOARD_READINGS == (MEASURED, SUMMARISED)
    async with running_node(tmp_path) as node:
        for stream, event_type in HIDDEN + SHOWN:
            await node.call(
                "POST", f"/v1/streams/{stream}", json={"events": [{"event_type": event_type, "data": 1}]}
            )
        await check_reads(node)
    async with running_node(tmp_path) as node:
        await check_reads(node)
