"""Backups and inputs continue beside damage as far as that is safe, and otherwise say that they have stopped."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from shoal.errors import DatabaseCorrupt
from shoal.node.node import Node
from shoal.storage.backups.layout import lines_in
from shoal.types import ANY_VERSION
from tests.damage.test_keep_working import (
    HIT,
    PAGE,
    blocking_is_fine,  # noqa: F401 - a fixture that is used automatically
    database,
    event,
    leaves,
    write_page,
    zero_page_with,
)
from tests.damage.test_keep_working import fill as fill_main
from tests.support.archives import disk
from tests.support.backup_directories import one_round, restore_beside
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.nodes import events, opened, small
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import containing, eventually

pytestmark = pytest.mark.slow


async def fill(directory: Path) -> None:
    await fill_main(directory)
    async with opened(small(directory)) as node:
        await node.create_store("other")


def backing_up(data: Path, backups: Path) -> Any:
    return opened(replace(small(data), backup_dir=backups, backup_every=0.05))


async def kinds_of_findings(node: Node) -> set[str]:
    return {each.kind for each in await node.findings(names=False)}


async def test_regular_backups_continue_for_all_stores_beside_a_damaged_one(
    data: Path, tmp_path: Path
) -> None:
    backups = disk(tmp_path / "backups")
    async with opened(small(data)) as node:
        assert await one_round(node, backups) == ["full"]
    zero_page_with(data, f"<{HIT}>")
    async with backing_up(data, backups) as node:
        for turn in range(1, 4):
            for name in ("main", "other"):
                await node.store(name).streams.append("new", ANY_VERSION, events(1))
            index = node.sequencer.decider.applied_index
            await eventually(lambda index=index: lines_in(backups)[-1].points()[-1].entry >= index)
            assert "damage" in await kinds_of_findings(node)
            async with opened(small(await asyncio.to_thread(restore_beside, backups))) as restored:
                for name in ("main", "other"):
                    assert len(await restored.store(name).streams.read("new")) == turn
                assert (await restored.store("main").streams.read_all(count=None))[HIT - 1].data == event(
                    HIT
                ).data


async def test_no_backup_counts_while_a_full_one_would_lack_the_events_of_a_damaged_store(
    data: Path, tmp_path: Path
) -> None:
    backups = disk(tmp_path / "backups")
    zero_page_with(data, f"<{HIT}>")
    async with backing_up(data, backups) as node:
        await node.store("other").streams.append("new", ANY_VERSION, events(1))
        await eventually(lambda: kinds_of_findings(node), containing("backup-failed"))
        with pytest.raises(DatabaseCorrupt, match="no usable backup"):
            await one_round(node, disk(tmp_path / "by-hand"))
        assert node.jobs.backups.last_us is None
    assert not [*tmp_path.rglob("*.shoal")]


async def set_input(node: HttpNode, broker: Mosquitto) -> None:
    definition = {"url": broker.url, "topics": ["+"], "stream_template": "{topic}"}
    assert (await node.call("PUT", "/v1/inputs/home", definition)).status == 200


async def status_of_input(node: HttpNode) -> Any:
    return (await node.call("GET", "/v1/inputs/home")).json["status"]


async def test_a_retained_message_for_a_stream_with_damaged_events_stops_no_input(data: Path) -> None:
    zero_page_with(data, "<500>")
    with closing(Mosquitto()) as broker:
        broker.start()
        broker.publish("a", "1", qos=0, retain=True)
        async with running_node(data) as node:
            await set_input(node, broker)
            await eventually(lambda: status_of_input(node), lambda status: status["transferred"] == 1)
            broker.publish("healthy", "2")
            status = await eventually(
                lambda: status_of_input(node), lambda status: status["transferred"] == 2
            )
            assert (status["state"], status["lost"]) == ("running", 0)


async def test_messages_wait_at_the_broker_while_damage_keeps_one_from_being_stored(data: Path) -> None:
    async with opened(small(data)) as node:
        await node.store("main").streams.append("c", ANY_VERSION, events(1_000))
    page = leaves(data, "event_by_stream")[0]
    intact = database(data).read_bytes()[(page - 1) * PAGE :][:PAGE]
    write_page(data, page)
    with closing(Mosquitto()) as broker:
        broker.start()
        async with running_node(data) as node:
            await set_input(node, broker)
            await eventually(lambda: status_of_input(node), lambda status: status["state"] == "running")
            broker.publish_all([("a", "1"), ("c", "2")])
            status = await eventually(
                lambda: status_of_input(node), lambda status: status["state"] == "failing"
            )
            assert "shoal salvage" in status["last_error"]
            assert (status["transferred"], status["lost"]) == (0, 0)
        write_page(data, page, intact)
        async with running_node(data) as node:
            await eventually(lambda: status_of_input(node), lambda status: status["transferred"] == 2)
