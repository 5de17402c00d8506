"""Tests that the background work of a store does not count as failed because the store was dropped."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from shoal.errors import NoLeader, NotFound, Timeout
from shoal.store.leader_work import LeaderRunner
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.waiting import eventually


class Tasks:
    """A store's tasks, whose load ends when the test says so."""

    current = True

    def __init__(self, store, _failed):
        self.store = store

    async def start(self):
        await self.store.loaded

    async def close(self):
        pass


@pytest.fixture
async def node():
    """A leader that is loading the tasks of the store `first`, and has yet to load those of `second`."""
    loop = asyncio.get_running_loop()
    stores = {name: SimpleNamespace(loaded=loop.create_future()) for name in ("first", "second")}
    stores["second"].loaded.set_result(None)
    node = SimpleNamespace(leads=True, stores=stores, store=stores.__getitem__)
    node.runner = LeaderRunner(node, Tasks)
    node.running = asyncio.create_task(node.runner.run())
    await asyncio.sleep(0)
    yield node
    node.running.cancel()
    await asyncio.wait([node.running])


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_the_other_stores_are_loaded_if_one_is_dropped_during_its_load(node, is_recreated):
    node.stores.pop("first").loaded.set_exception(NotFound("the store was dropped"))
    if is_recreated:
        node.stores["first"] = SimpleNamespace()
    await eventually(lambda: node.runner.running() or node.running.done())
    assert not node.running.done()
    assert [each.store for each in node.runner.running()] == [node.stores["second"]]


async def test_a_load_that_outlasts_the_leadership_is_no_failure(node):
    node.leads = False
    node.stores["first"].loaded.set_exception(NoLeader("this node is no longer the leader"))
    await asyncio.sleep(0)
    assert not node.running.done()


async def test_a_load_that_is_still_needed_fails_the_runner_so_that_it_is_restarted(node):
    node.stores["first"].loaded.set_exception(Timeout("the disk is slow"))
    with pytest.raises(Timeout):
        await node.running


async def test_a_round_of_retention_that_meets_the_drop_of_its_store_leaves_no_finding():
    store = MemoryStore("main", FakeClock())
    context = store._context
    await store.retention.set("s", max_count=1)
    store.retention._poll()
    # The round runs between these two steps of a drop, and fails. Its callback runs only after the second has begun.
    context.close(dropped=True)
    await asyncio.create_task(store.retention.close())
    assert context.failures.findings(names=True) == []
