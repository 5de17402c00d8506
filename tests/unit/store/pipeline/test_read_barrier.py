"""Tests that a consistent read runs in parallel with its ReadIndex request, and runs again if it may be stale."""

from __future__ import annotations

import asyncio
import gc
import logging
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.errors import InvalidRequest, NoLeader, OtherHistory, ShuttingDown, StreamNotFound, Timeout
from shoal.store.pipeline.context import StoreContext


class Follower:
    """A fake follower node for a store to read from.

    Tests choose its read index and its applied index. `steps` records the calls that it receives.
    """

    def __init__(self, applied_index: int) -> None:
        self.applied_index = applied_index
        self.has_decided_all = False
        self.has_others = True
        self.leaderless: NoLeader | None = None
        self.steps: list[str] = []
        self.requests: list[asyncio.Future[int]] = []
        self.confirmed: list[bool] = []
        self.waited: list[int] = []
        self.finds: list[Any] = []
        self.histories, self.restored_at = ("before", "after"), 9
        self.listeners: dict[str, Any] = {}
        self.stores: dict[str, Any] = {}
        unused: Any = None
        nothing: Any = SimpleNamespace()
        me: Any = self
        self.decider = me
        self.context = StoreContext(
            "main",
            sequencer=me,
            reader=nothing,
            queries=nothing,
            ids=unused,
            limits=unused,
            timeout_ms=5_000,
            writer_partitions=1,
            queue_limit=1,
            now_ms=lambda: 0,
            leadership=me,
            parked=dict,
            archives=unused,
            history=lambda: self.histories[self.applied_index >= self.restored_at],
        )

    def require_leader(self) -> None:
        if self.leaderless is not None:
            raise self.leaderless

    async def read_index(self, *, confirmed: bool) -> int:
        self.steps.append("ask")
        self.confirmed.append(confirmed)
        self.requests.append(asyncio.get_running_loop().create_future())
        return await self.requests[-1]

    async def wait_applied(self, index: int, timeout_ms: int) -> None:
        self.steps.append("wait")
        self.waited.append(index)
        self.applied_index = max(self.applied_index, index)

    async def find(self) -> str:
        self.steps.append("read")
        found = self.finds.pop(0)
        if isinstance(found, Exception):
            raise found
        return str(found)

    def read(
        self, *finds: Any, consistency: Any = "linearizable", in_memory: bool = False
    ) -> asyncio.Task[str]:
        self.finds = list(finds)
        return asyncio.ensure_future(
            self.context.read_consistently(consistency, self.find, in_memory=in_memory)
        )

    async def respond(self, index: int) -> None:
        """Responds to the latest read index request."""
        await turns()
        self.requests[-1].set_result(index)
        await turns()


async def turns() -> None:
    """Lets every task run until it blocks."""
    for _ in range(6):
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("consistency", "decided", "asks"),
    [
        ("local", False, []),
        ("leader", True, []),
        ("leader", False, [False]),
    ]
    + [(level, decided, [True]) for level in ("linearizable", None) for decided in (False, True)],
)
async def test_a_read_index_is_requested_only_when_the_consistency_needs_it(
    consistency: Any, decided: bool, asks: list[bool]
) -> None:
    follower = Follower(5)
    follower.has_decided_all = decided
    read = follower.read("found", consistency=consistency)
    await turns()
    assert follower.confirmed == asks
    if asks:
        await follower.respond(5)
    assert await read == "found"


@pytest.mark.parametrize("consistency", [None, "linearizable"])
async def test_a_single_node_requests_no_read_index(consistency: Any) -> None:
    alone = Follower(5)
    alone.has_others, alone.has_decided_all = False, True
    assert await alone.read("found", consistency=consistency) == "found"
    assert alone.steps == ["read"]


async def test_an_early_result_is_used_if_the_read_index_was_already_applied() -> None:
    follower = Follower(5)
    read = follower.read("early")
    await follower.respond(5)
    assert await read == "early"
    assert sorted(follower.steps) == ["ask", "read"]


async def test_a_read_does_not_return_before_the_leader_responds() -> None:
    follower = Follower(5)
    read = follower.read("early")
    await turns()
    assert "read" in follower.steps
    assert not read.done()
    await follower.respond(4)
    assert await read == "early"


async def test_a_stale_read_is_repeated_once_the_read_index_is_applied() -> None:
    follower = Follower(5)
    read = follower.read("early", "late")
    await follower.respond(6)
    assert await read == "late"
    assert (follower.steps[-2:], follower.waited) == (["wait", "read"], [6])


async def test_a_read_is_repeated_if_the_read_index_was_applied_while_it_ran() -> None:
    """Entries were applied during the read, and the read may have missed some of them."""
    follower = Follower(5)
    read = follower.read("early", "late")
    await turns()
    follower.applied_index = 6
    await follower.respond(6)
    assert await read == "late"


async def test_an_early_error_is_treated_like_an_early_result() -> None:
    follower = Follower(5)
    read = follower.read(StreamNotFound("s"))
    await turns()
    assert not read.done()
    await follower.respond(5)
    with pytest.raises(StreamNotFound):
        await read
    read = follower.read(StreamNotFound("s"), "made since")
    await follower.respond(6)
    assert await read == "made since"


async def test_a_lagging_follower_does_not_read_early_until_it_has_caught_up() -> None:
    follower = Follower(5)
    read = follower.read("early", "late")
    await follower.respond(6)
    await read
    follower.steps.clear()
    read = follower.read("only")
    await follower.respond(6)
    assert await read == "only"
    assert follower.steps == ["ask", "wait", "read"]
    follower.steps.clear()
    read = follower.read("meanwhile")
    await follower.respond(6)
    assert await read == "meanwhile"
    assert "wait" not in follower.steps


async def test_an_in_memory_read_runs_once_after_the_read_index_is_applied() -> None:
    follower = Follower(5)
    read = follower.read("only", in_memory=True)
    await turns()
    assert follower.steps == ["ask"]
    await follower.respond(6)
    assert await read == "only"
    assert follower.steps == ["ask", "wait", "read"]
    follower.steps.clear()
    assert await follower.read("at once", consistency="local", in_memory=True) == "at once"
    assert follower.steps == ["read"]


async def test_an_early_result_is_discarded_without_a_leader(caplog: pytest.LogCaptureFixture) -> None:
    follower = Follower(5)
    with caplog.at_level(logging.ERROR, "asyncio"):
        read = follower.read("early")
        await turns()
        follower.context.close()
        follower.requests[-1].set_exception(NoLeader("nobody leads"))
        with pytest.raises(NoLeader):
            await read
        gc.collect()
    assert caplog.text == ""


@pytest.mark.parametrize("consistency", ["local", "leader", "linearizable"])
async def test_a_closed_store_requests_no_read_index(consistency: Any) -> None:
    follower = Follower(5)
    follower.stores = {"main": None}
    follower.context.close()
    with pytest.raises(ShuttingDown):
        await follower.read("never", consistency=consistency)
    with pytest.raises(ShuttingDown):
        await follower.context.read_barrier(consistency)
    assert follower.steps == []


async def test_a_read_fails_at_once_after_a_long_time_without_a_leader() -> None:
    follower = Follower(5)
    follower.leaderless = NoLeader("nobody leads")
    with pytest.raises(NoLeader):
        await follower.read("early")
    assert follower.requests == []
    assert await follower.read("here", consistency="local") == "here"


async def test_cancelling_a_read_cancels_its_read_index_request() -> None:
    follower = Follower(5)
    slow: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    read = asyncio.ensure_future(follower.context.read_consistently("linearizable", lambda: slow))
    await turns()
    read.cancel()
    await turns()
    assert (read.cancelled(), slow.cancelled(), follower.requests[-1].cancelled()) == (True, True, True)


async def test_a_cancelled_read_leaves_no_unretrieved_exception(caplog: pytest.LogCaptureFixture) -> None:
    follower = Follower(5)
    slow: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    with caplog.at_level(logging.ERROR, "asyncio"):
        read = asyncio.ensure_future(follower.context.read_consistently("linearizable", lambda: slow))
        await turns()
        follower.context.close()
        follower.requests[-1].set_exception(NoLeader("nobody leads"))
        await turns()
        read.cancel()
        await turns()
        del read
        gc.collect()
    assert caplog.text == ""


async def test_a_read_times_out_if_the_read_index_is_not_applied_in_time() -> None:
    follower = Follower(5)

    async def too_slow(index: int, timeout_ms: int) -> None:
        raise Timeout(f"{index} is not applied")

    follower.wait_applied = too_slow  # type: ignore[method-assign]
    read = follower.read("early")
    await follower.respond(9)
    with pytest.raises(Timeout):
        await read


async def test_an_unknown_consistency_is_refused_before_anything_is_read() -> None:
    follower = Follower(5)
    with pytest.raises(InvalidRequest):
        await follower.read("early", consistency="strong")
    assert follower.steps == []


def store_at(position: int) -> dict[str, Any]:
    return {"main": SimpleNamespace(state=SimpleNamespace(position=position))}


async def test_a_follower_waits_for_a_position_reported_by_another_node() -> None:
    follower = Follower(5)
    follower.stores = store_at(1190)
    await follower.context.require_reached(1190, "after")
    assert follower.steps == []
    required = asyncio.ensure_future(follower.context.require_reached(1200, "after"))
    await turns()
    follower.stores = store_at(1200)
    await follower.respond(9)
    await required
    assert (follower.confirmed, follower.waited) == ([True], [9])


async def test_a_position_beyond_the_leaders_head_is_refused() -> None:
    follower = Follower(5)
    follower.stores = store_at(1190)
    required = asyncio.ensure_future(follower.context.require_reached(1200, "after"))
    await follower.respond(5)
    with pytest.raises(InvalidRequest) as refused:
        await required
    assert refused.value.facts == {"pointer": "after", "head": 1190}


async def test_a_position_cannot_be_declared_invalid_without_a_leader() -> None:
    follower = Follower(5)
    follower.stores = store_at(1190)
    follower.leaderless = NoLeader("nobody leads")
    with pytest.raises(NoLeader):
        await follower.context.require_reached(1200, "after")


async def test_the_current_history_is_accepted_without_a_read_index() -> None:
    follower = Follower(5)
    await follower.context.require_history("before")
    assert follower.steps == []


async def test_a_follower_waits_for_a_history_that_began_on_other_nodes() -> None:
    follower = Follower(5)
    required = asyncio.ensure_future(follower.context.require_history("after"))
    await follower.respond(9)
    await required
    assert follower.confirmed == [True]


async def test_positions_of_another_history_are_refused_with_both_ids() -> None:
    follower = Follower(5)
    required = asyncio.ensure_future(follower.context.require_history("before that"))
    await follower.respond(9)
    with pytest.raises(OtherHistory) as refused:
        await required
    assert refused.value.facts == {"expected_history": "before that", "actual_history": "after"}
