"""The order in which the memory budget admits requests, and when it refuses them or cuts them off."""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import TooBusy
from shoal.http.protocol import budget as module
from shoal.http.protocol.budget import MODEST_BYTES, RESERVE_BYTES, MemoryBudget, Share
from shoal.types import Limits
from tests.support.waiting import TIMEOUT_S, eventually

MIB = 1024 * 1024


@pytest.fixture
def budget() -> MemoryBudget:
    return MemoryBudget(Limits())


def holding(budget: MemoryBudget, size: int) -> Share:
    share = Share(budget)
    assert share.try_grow(size)
    return share


async def waiting(share: Share, size: int, *, incoming: bool = False) -> asyncio.Task[None]:
    before = share.budget.waiting
    task = asyncio.create_task(share.grow(size, incoming=incoming))
    await asyncio.sleep(0)
    assert share.budget.waiting == before + 1
    return task


async def test_a_request_larger_than_the_budget_runs_alone_and_is_not_overtaken(budget: MemoryBudget) -> None:
    first, huge, later = holding(budget, 10 * MIB), Share(budget), Share(budget)
    tasks = [await waiting(huge, 500 * MIB), await waiting(later, 10 * MIB)]
    assert not Share(budget).try_grow(10 * MIB)
    first.keep(0)
    assert (huge.size, later.size) == (500 * MIB, 0)
    huge.keep(0)
    await asyncio.gather(*tasks)
    assert budget.used == 10 * MIB


async def test_modest_requests_pass_a_large_one_within_the_reserve(budget: MemoryBudget) -> None:
    huge = holding(budget, 500 * MIB)
    modest = [holding(budget, MODEST_BYTES) for _ in range(RESERVE_BYTES // MODEST_BYTES)]
    task = await waiting(Share(budget), MODEST_BYTES)
    modest[0].keep(0)
    await task
    huge.keep(0)
    assert Share(budget).try_grow(500 * MIB)


async def test_requests_that_all_need_more_run_one_after_the_other(budget: MemoryBudget) -> None:
    one, two, new = holding(budget, 9 * MIB), holding(budget, 9 * MIB), Share(budget)
    tasks = [await waiting(new, 50 * MIB), await waiting(two, 50 * MIB)]
    await one.grow(50 * MIB)
    assert (two.size, new.size) == (9 * MIB, 0)
    one.keep(0)
    assert (two.size, new.size) == (50 * MIB, 0)
    two.keep(0)
    await asyncio.gather(*tasks)


async def test_bodies_that_are_received_leave_space_for_decoding_one(budget: MemoryBudget) -> None:
    first = Share(budget)
    await first.grow(15 * MIB, incoming=True)
    second = await waiting(Share(budget), 15 * MIB, incoming=True)
    await first.grow(45 * MIB)
    first.keep(0)
    await second


async def test_a_request_that_stops_waiting_leaves_nothing_behind(
    budget: MemoryBudget, monkeypatch: pytest.MonkeyPatch
) -> None:
    holding(budget, 10 * MIB)
    cancelled, behind = await waiting(Share(budget), 50 * MIB), await waiting(Share(budget), 10 * MIB)
    cancelled.cancel()
    await behind
    monkeypatch.setattr(module, "WAIT_S", 0.01)
    with pytest.raises(TooBusy):
        await Share(budget).grow(50 * MIB)
    assert (budget.used, budget.waiting) == (20 * MIB, 0)


async def test_only_so_many_bodies_wait(budget: MemoryBudget, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_WAITING_BODIES", 1)
    monkeypatch.setattr(module, "WAIT_S", 3_600)
    first = holding(budget, budget.capacity)
    second = await waiting(Share(budget), 5 * MIB, incoming=True)
    with pytest.raises(TooBusy):
        async with asyncio.timeout(TIMEOUT_S):
            await Share(budget).grow(5 * MIB, incoming=True)
    first.keep(0)
    await second


@pytest.mark.parametrize(("part", "expected"), [(0, ["cut"]), (1_000, ["cut"]), (MIB, [])])
def test_a_client_is_cut_off_once_if_it_is_too_slow(
    budget: MemoryBudget, part: int, expected: list[str]
) -> None:
    share, calls = holding(budget, 16 * MIB), list[str]()
    with share.paced_by_client(lambda: calls.append("cut")):
        share.transferred(15 * MIB)  # a fast beginning earns no time
        for _ in range(5):
            share.fall_behind(1)
            share.transferred(part)
    assert calls == expected


async def test_a_stalled_client_is_cut_off_only_while_another_waits(
    budget: MemoryBudget, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "GRACE_S", 0.001)
    monkeypatch.setattr(module, "_TICK_S", 0.001)
    stalled = holding(budget, 16 * MIB)
    with stalled.paced_by_client(lambda: stalled.keep(0)):
        await asyncio.sleep(0.02)
        assert stalled.size
        task = await waiting(Share(budget), 50 * MIB)
        await eventually(task.done)
    assert (stalled.size, task.exception()) == (0, None)
