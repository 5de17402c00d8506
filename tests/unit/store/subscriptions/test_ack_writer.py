"""Tests that the result of writing acks reaches a waiting caller, and that no error is logged if no caller waits."""

from __future__ import annotations

import asyncio
import gc
import random
from types import MappingProxyType, SimpleNamespace
from typing import Any

import pytest

from shoal.errors import NoLeader
from shoal.model.machine.commands import Definition
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.store.state.wakeup_index import WakeupIndex
from shoal.store.subscriptions.dispatcher import Dispatcher
from shoal.types import SubscriptionOptions
from tests.support.simulation.sim_loop import SimLoop, SimProcess


class Leaderless:
    """Fake dependencies of a store in a cluster without a leader."""

    name = "main"
    memory = SimpleNamespace(deletes=0)
    leadership = SimpleNamespace(term=1)
    selector_changes = MappingProxyType[str, Any]({})

    @property
    def loop(self):
        return asyncio.get_running_loop()

    def now_ms(self) -> int:
        return 0

    def submit(self, *_command: object) -> Any:
        raise NoLeader("nobody leads")


def dispatcher() -> Dispatcher:
    state = SubscriptionState("s", 1, Definition("all", b"null", "beginning"), SubscriptionOptions(), 0, 0, 0)
    context: Any = Leaderless()
    return Dispatcher(
        context,
        WakeupIndex(),
        state,
        inheritance=None,
        is_awaited=lambda: False,
    )


async def test_a_waiting_caller_gets_the_replication_error() -> None:
    with pytest.raises(NoLeader, match="nobody leads"):
        await dispatcher().writer.request()


@pytest.mark.parametrize("stopped", [True, False])
def test_an_error_without_a_waiter_is_not_logged_when_the_node_stops_in_the_same_iteration(
    stopped: bool,
) -> None:
    loop, process = SimLoop(random.Random(0)), SimProcess("board")

    async def fail() -> None:
        made = dispatcher()
        made.writer.request()
        if stopped:
            made.end(NoLeader("nobody leads"))
        else:
            made.writer._submit()
        loop.kill(process)

    loop.spawn(process, fail())
    loop.run_until_complete(asyncio.sleep(1))
    gc.collect()
    assert loop.errors == []
    loop.close()
