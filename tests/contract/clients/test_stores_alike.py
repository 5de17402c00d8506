"""Embedded, remote and in-memory stores give the same results and errors for the same random calls."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

import shoal
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.random_calls import Caller, Calls
from tests.support.simulation.seeds import FIRST_SEED, in_soak

CALLS = 150


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(150, otherwise=3)))
async def test_every_store_responds_alike_to_random_calls(shoald, seed):
    async with AsyncExitStack() as stack:
        for name in ("alike-embedded", "alike-remote"):
            await shoald._node.create_store(name)
            stack.push_async_callback(shoald._node.drop_store, name)
        embedded = Caller(shoald._node.store("alike-embedded"))
        remote = await stack.enter_async_context(shoal.connect(*shoald.urls, store="alike-remote"))
        others = {
            "remote": Caller(remote),
            "memory": Caller(MemoryStore("alike", FakeClock())),
        }
        calls = Calls(seed)
        for number in range(CALLS):
            call = calls.draw()
            expected = await embedded.outcome(call)
            for kind, other in others.items():
                assert await other.outcome(call) == expected, f"{kind}, call {number}: {call!a:.2000}"
