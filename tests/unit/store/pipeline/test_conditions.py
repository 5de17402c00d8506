"""Tests that an append condition is checked without blocking other commands, and gives the same result on replay."""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import (
    ConditionFailed,
    InternalError,
    InvalidRequest,
    NotFound,
    ShuttingDown,
    Timeout,
    TooBusy,
)
from shoal.model.machine.commands import Append, DeleteStream, DropStore
from shoal.model.machine.head import Head
from shoal.model.machine.machine import StoreState
from shoal.store.common.ports import Hit
from shoal.store.pipeline.lanes import Pending
from shoal.store.state.memory import StoreMemory
from shoal.types import ANY_VERSION, Condition, Query, QueryItem
from tests.support.fakes.sequencer_harness import SequencerHarness
from tests.support.waiting import TIMEOUT_S

QUERY = Query((QueryItem(("hit",)),))
CONDITION = Condition(QUERY)


@pytest.fixture
async def node():
    """A node whose database holds events up to position 10."""
    node = SequencerHarness()
    node.memory.state.position = node.memory.base = 10
    return node


def conditions(node, entry=-1):
    """Returns the append condition of each command in a proposed log entry, by default the latest entry."""
    return [command.condition for command in node.proposed[entry][0].commands]


async def appended(node, stream_id="s", count=1):
    for _ in range(count):
        node.append(stream_id)
        await node.through()


def commit(node):
    """Simulates committing all applied entries to SQLite."""
    node.sequencer.decider.flush()
    node.sequencer.committed(node.index, {"main": node.memory.state.position})


async def test_a_match_found_by_the_search_refuses_the_append(node):
    node.found = [Hit(7, "s", 3)]
    refused = node.append(condition=CONDITION)
    await node.through()
    assert isinstance(refused.exception(), ConditionFailed)
    assert refused.exception().position == 7
    ((search,), (condition,)) = node.searches, conditions(node)
    assert (search.store, search.query, search.low, search.high) == ("main", QUERY, 1, 10)
    # The match is at position 7. The condition is logged with `after=6`, so a replay of the log need not search
    # positions 1 to 6.
    assert condition == Condition(QUERY, 6)


async def test_the_proposed_condition_begins_where_the_search_ended(node):
    node.found = [None]
    accepted = node.append(condition=CONDITION)
    await node.through()
    assert accepted.result().position == 11
    assert conditions(node) == [Condition(QUERY, 10)]


async def test_events_appended_after_the_search_are_checked_in_memory(node):
    node.found = [None]
    node.append("hits", kind="hit")
    refused = node.append(condition=CONDITION)
    await node.through()
    assert refused.exception().position == 11


async def test_a_condition_on_events_in_memory_needs_no_search(node):
    await appended(node)
    future = node.append(condition=Condition(QUERY, 10))
    await node.through()
    assert (node.searches, future.result().position) == ([], 12)


async def test_a_condition_beyond_the_head_is_refused_before_it_is_proposed(node):
    refused = node.append(condition=Condition(QUERY, 11))
    await node.through()
    assert isinstance(refused.exception(), InvalidRequest)
    assert refused.exception().facts == {"pointer": "/condition/after", "head": 10}
    assert node.proposed == []


async def test_a_condition_after_a_committed_but_undecided_position_waits_for_that_position(node):
    """A condition may refer to a position that the leader has not applied yet, so the leader must wait.

    This happens when a client reads the event from a follower that applied it first.
    """
    node.read_at = 1
    first, condition = node.append("s"), node.append(condition=Condition(QUERY, 11), lane=1)
    await node.turn()
    assert len(node.proposed) == 1
    await node.through()
    assert first.result().position == 11
    assert condition.result().position == 12
    assert (conditions(node), node.searches) == ([Condition(QUERY, 11)], [])


async def test_a_running_search_does_not_block_other_appends(node):
    search = asyncio.get_running_loop().create_future()
    node.found = [search]
    slow, other = node.append("s", condition=CONDITION), node.append("s")
    await node.through()
    assert (other.done(), slow.done()) == (True, False)
    search.set_result(None)
    await node.through()
    assert slow.result().results[0] == 1


async def test_a_search_continues_if_the_tail_was_committed_meanwhile(node):
    search = asyncio.get_running_loop().create_future()
    node.found = [search, None]
    future = node.append("t", condition=CONDITION)
    await appended(node, count=2)
    commit(node)
    search.set_result(None)
    await node.through()
    assert [(each.low, each.high) for each in node.searches] == [(1, 10), (11, 12)]
    assert conditions(node) == [Condition(QUERY, 12)]
    assert future.result().position == 13


async def test_a_match_counts_only_if_no_delete_has_hidden_it_since(node):
    node.heads["s"] = Head(3)
    search = asyncio.get_running_loop().create_future()
    node.found = [search, Hit(9, "u", 0)]
    refused = node.append("t", condition=CONDITION)
    node.sequencer.submit(DeleteStream("main", "s", ANY_VERSION, hard=False), 1)
    await node.through()
    search.set_result(Hit(7, "s", 3))
    await node.through()
    assert refused.exception().position == 9
    assert [(each.low, each.hidden) for each in node.searches] == [(1, {}), (1, {"s": 4})]


async def test_a_delete_in_the_same_loop_iteration_is_decided_first(node):
    """A conditional append submitted with a delete waits for the next log entry.

    It then succeeds, because the event that would have failed its condition is deleted.
    """
    node.heads["s"] = Head(3)
    node.found = [Hit(7, "s", 3), None]
    node.append("under way")
    await node.turn()
    node.sequencer.submit(DeleteStream("main", "s", ANY_VERSION, hard=False), 1)
    conditional, other = node.append("t", condition=CONDITION), node.append("u", lane=1)
    await node.through()
    assert conditional.exception() is None
    assert other.exception() is None
    assert [len(proposal.commands) for proposal, _ in node.proposed] == [1, 2, 1]


async def test_a_delete_of_another_stream_keeps_the_match(node):
    node.heads |= {"s": Head(3), "other": Head(0)}
    await appended(node, "s")
    search = asyncio.get_running_loop().create_future()
    node.found = [search]
    refused = node.append("t", condition=CONDITION)
    node.sequencer.submit(DeleteStream("main", "other", ANY_VERSION, hard=False), 1)
    await node.through()
    search.set_result(Hit(7, "s", 3))
    await node.through()
    assert refused.exception().position == 7
    assert len(node.searches) == 1


# --------------------------------------------------------------------------------- failures


async def test_a_failed_search_fails_only_its_own_append(node, caplog):
    node.found = [TypeError("unhashable"), NotFound("gone")]
    defect, refused = node.append(condition=CONDITION), node.append(condition=CONDITION)
    other = node.append()
    await node.through()
    assert isinstance(defect.exception(), InternalError)
    assert defect.exception().outcome == "not-applied"
    assert isinstance(refused.exception(), NotFound)
    assert other.result().position == 11
    assert (node.failures, node.sequencer.waiting) == ([], 0)
    assert "cannot be looked up" in caplog.text


async def test_a_search_that_times_out_is_cancelled_and_nothing_is_applied(node):
    search = asyncio.get_running_loop().create_future()
    node.found = [search]
    future = node.append(condition=CONDITION, timeout_ms=100)
    await node.turn()
    node.clock.advance(101)
    node.sequencer._sweep()
    assert isinstance(future.exception(), Timeout)
    assert future.exception().outcome == "not-applied"
    await node.turn()
    assert search.cancelled()
    assert (node.proposed, node.sequencer.waiting) == ([], 0)


@pytest.mark.parametrize("turns", [0, 1])
async def test_cancelling_an_append_cancels_its_search(node, turns):
    search = asyncio.get_running_loop().create_future()
    node.found = [search]
    future = node.append(condition=CONDITION)
    for _ in range(turns):
        await node.turn()
    future.cancel()
    await node.turn()
    assert search.cancelled() or not node.searches
    assert (node.proposed, node.sequencer.waiting) == ([], 0)


async def test_an_append_counts_towards_its_lane_limit_during_the_search(node):
    node.found = [asyncio.get_running_loop().create_future()]
    future = node.append(condition=CONDITION, lane_limit=1)
    with pytest.raises(TooBusy):
        node.append(lane_limit=1)
    future.cancel()


async def test_dropping_a_store_fails_its_searches_with_not_found(node):
    search = asyncio.get_running_loop().create_future()
    node.found = [search]
    future = node.append(condition=CONDITION)
    node.sequencer.submit(DropStore("main"), 0)
    await node.through()
    assert isinstance(future.exception(), NotFound)
    assert search.cancelled()


@pytest.mark.parametrize("ends", ["found", "late", "cancelled"])
async def test_closing_waits_for_running_searches(node, ends):
    search = asyncio.get_running_loop().create_future()
    node.found = [search]
    future = node.append(condition=CONDITION, timeout_ms=100)
    closing = asyncio.ensure_future(node.sequencer.close())
    await node.turn()
    assert not closing.done()
    match ends:
        case "found":
            search.set_result(None)
            await node.through()
            assert future.result().position == 11
        case "late":
            node.clock.advance(101)
            node.sequencer._sweep()
            assert isinstance(future.exception(), Timeout)
        case "cancelled":
            future.cancel()
    async with asyncio.timeout(TIMEOUT_S):
        await closing


async def test_a_storage_failure_cancels_searches(node):
    search = asyncio.get_running_loop().create_future()
    node.found = [search]
    future = node.append(condition=CONDITION)
    node.append()
    await node.turn()
    node.complete_fetch()
    node.sync(OSError("EIO"))
    await node.turn()
    assert isinstance(future.exception(), ShuttingDown)
    assert search.cancelled()


async def test_a_search_is_repeated_if_its_store_was_recreated(node):
    """An append's condition must be checked again if the store is recreated while the append is queued."""
    node.found = [None, None]
    accepted = node.append(condition=CONDITION)
    node.serves, node.leader, node.role = False, None, "follower"
    await node.turn()
    recreated = StoreMemory(StoreState(position=4), since=9)
    recreated.base = 4
    node.sequencer.decider.stores["main"] = recreated
    node.serves, node.role = True, "leader"
    node.sequencer.resume()
    await node.turn()
    await node.through()
    assert [(search.low, search.high) for search in node.searches] == [(1, 10), (1, 4)]
    assert conditions(node) == [Condition(QUERY, 4)]
    assert accepted.result().position == 5


async def test_a_condition_is_searched_in_a_store_created_after_the_append_was_queued(node):
    """An append's condition is checked even if its store did not exist yet when the append was queued.

    This happens if a follower applies the creation of the store before the leader does, and then forwards an append.
    """
    memory = node.sequencer.decider.stores.pop("main")
    pending = Pending(Append("main", [], CONDITION), 10, 10_000, asyncio.get_running_loop().create_future())
    node.serves = False
    node.sequencer._queue_forwarded(pending)
    node.sequencer.decider.stores["main"] = memory
    node.found = [None]
    node.serves = True
    await node.through()
    assert len(node.searches) == 1
    assert conditions(node) == [Condition(QUERY, 10)]
