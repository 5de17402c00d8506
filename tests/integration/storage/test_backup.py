"""Tests that a restore yields exactly the data that was backed up, even if the store changed during the backup."""

from __future__ import annotations

import pytest

from shoal.model.machine.commands import Settle
from shoal.types import ANY_VERSION
from tests.support.fixtures.backups import back_up, fill, restored
from tests.support.fixtures.nodes import events, everything, opened, small, submit


async def test_a_restored_node_has_all_data_and_accepts_appends(tmp_path):
    async with opened(small(tmp_path / "old")) as node:
        await fill(node)
        whole = await back_up(node, tmp_path / "whole")
        was = await everything(node)
    async with opened(await restored([whole], tmp_path / "new")) as again:
        assert await everything(again) == was
        appended = await again.store("main").streams.append("a", 4, events(1))
        assert appended.position == 23  # after 20 events and two records of losses


@pytest.mark.slow
async def test_increments_include_deletes_acknowledgements_and_created_and_dropped_stores(tmp_path):
    async with opened(small(tmp_path / "old")) as node:
        await fill(node)
        chain = [await back_up(node, tmp_path / "0")]
        main = node.store("main")
        await main.streams.append("a", ANY_VERSION, events(3))
        await main.streams.delete("d", force=True)
        await main.snapshots.delete("a")
        generation = main._context.memory.subscriptions["mail"].generation
        await submit(main, Settle("main", "mail", generation, 9, [], []))
        chain.append(await back_up(node, tmp_path / "1", chain[-1]))
        await node.drop_store("second")
        await node.create_store("second")
        await node.store("second").streams.append("new", ANY_VERSION, events(2))
        await node.create_store("third")
        chain.append(await back_up(node, tmp_path / "2", chain[-1]))
        chain.append(await back_up(node, tmp_path / "3", chain[-1]))
        was = await everything(node)
    async with opened(await restored(chain, tmp_path / "new")) as again:
        assert await everything(again) == was
