"""Tests that the sequencer queues commands fairly, proposes them serially, and reports correct results."""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import (
    DiskFull,
    NotFound,
    ShuttingDown,
    Timeout,
    TooBusy,
    WrongExpectedVersion,
)
from shoal.model.machine.commands import (
    Append,
    CreateStore,
    DeleteStream,
    DropStore,
    Proposal,
    ProposedEvent,
    SaveSnapshot,
    Write,
    encode,
)
from shoal.model.machine.head import Head
from shoal.raft.log import Kind
from shoal.raft.messages import Entry
from shoal.store.pipeline import sequencer
from shoal.store.state import memory as memory_module
from shoal.types import ANY_VERSION, NO_STREAM
from tests.support.fakes.sequencer_harness import SequencerHarness
from tests.support.waiting import TIMEOUT_S


@pytest.fixture
async def node():
    return SequencerHarness()


def commands(node, entry=-1):
    return node.proposed[entry][0].commands


# --------------------------------------------------------------------------------- entries and responses


async def test_commands_of_one_loop_iteration_share_an_entry_and_later_ones_use_the_next(node):
    first = [node.append() for _ in range(5)]
    await node.turn()
    later = [node.append() for _ in range(3)]
    await node.turn()
    assert [len(proposal.commands) for proposal, _ in node.proposed] == [5]
    await node.through()
    assert [len(proposal.commands) for proposal, _ in node.proposed] == [5, 3]
    assert [future.result().results[0] for future in first + later] == list(range(8))


async def test_no_response_is_sent_before_the_entry_is_durable(node):
    future = node.append()
    await node.turn()
    node.complete_fetch()
    await node.turn()
    assert not future.done()
    node.sync()
    assert future.done()


async def test_no_response_is_sent_before_the_read_set_is_fetched(node):
    node.heads["s"] = Head(4)
    future = node.append(expected=4)
    await node.turn()
    node.sync()
    await node.turn()
    assert not future.done()
    node.complete_fetch()
    assert future.result().results[0].first_version == 5


async def test_a_conflict_does_not_affect_the_other_commands_of_its_entry(node):
    good, bad, after = node.append("a", NO_STREAM), node.append("a", NO_STREAM), node.append("a", 0)
    await node.through()
    assert isinstance(bad.exception(), WrongExpectedVersion)
    assert (good.result().position, after.result().position) == (1, 2)


async def test_decided_entries_reach_the_writer_once_and_in_order(node):
    for _ in range(3):
        node.append()
        await node.through()
    node.sequencer.decider.flush()
    assert [entry.index for entry in node.applied] == [1, 2, 3]
    assert [entry.stores[0].state.position for entry in node.applied] == [1, 2, 3]
    assert all(entry.size > 0 for entry in node.applied)


async def test_a_cancelled_command_is_not_proposed(node):
    kept, cancelled = node.append("kept"), node.append("cancelled")
    cancelled.cancel()
    await node.through()
    assert [command.writes[0].stream_id for command in commands(node)] == ["kept"]
    assert kept.done()


# --------------------------------------------------------------------------------- refusals


async def test_a_full_lane_is_too_busy_and_others_are_not(node):
    await node.turn()
    node.append(lane=0)
    await node.turn()  # the first command leaves its lane (queue) and is now in flight
    for _ in range(3):
        node.append(lane=0, lane_limit=3)
    with pytest.raises(TooBusy) as caught:
        node.append(lane=0, lane_limit=3)
    assert caught.value.facts["retry_after_ms"] == 1_000
    other = node.append(lane=1, lane_limit=3)
    await node.through()
    assert other.done()
    assert node.append(lane=0, lane_limit=3)
    await node.through()
    assert node.sequencer.decider.counters.refused == 1


async def test_a_writer_backlog_delays_proposals(node):
    node.backlog = sequencer.BACKLOG_HIGH + 1
    future = node.append()
    await node.turn()
    assert node.proposed == []
    node.backlog = 0
    node.sequencer.resume()
    await node.through()
    assert future.done()


async def test_an_unknown_store_is_refused_at_once(node):
    with pytest.raises(NotFound):
        node.sequencer.submit(SaveSnapshot("other", "s", 0, b"1"), 1)


# --------------------------------------------------------------------------------- timeouts


async def test_a_queued_command_that_waited_too_long_was_not_applied(node):
    node.append("under way")
    await node.turn()
    waiting = node.append(timeout_ms=100)
    node.clock.advance(101)
    node.sequencer._sweep()
    assert isinstance(waiting.exception(), Timeout)
    assert waiting.exception().outcome == "not-applied"
    await node.through()
    assert len(node.proposed) == 1


async def test_a_proposed_command_that_times_out_may_still_be_applied(node):
    future = node.append(timeout_ms=100)
    await node.turn()
    node.clock.advance(101)
    node.sequencer._sweep()
    assert future.exception().outcome == "unknown"
    await node.through()
    assert node.memory.state.position == 1  # the append was applied after its caller had timed out


# --------------------------------------------------------------------------------- the disk


async def test_a_full_disk_refuses_appends_and_proposes_deletes_with_the_reserve(node):
    append, delete = node.append(), node.sequencer.submit(DeleteStream("main", "s", ANY_VERSION, False), 1)
    await node.turn()
    node.complete_fetch()
    node.sync(DiskFull("full"))
    assert isinstance(append.exception(), DiskFull)
    assert append.exception().outcome == "not-applied"
    assert [(len(proposal.commands), reserve) for proposal, reserve in node.proposed] == [
        (2, False),
        (1, True),
    ]
    await node.through()
    assert delete.done()
    assert delete.exception() is None
    assert node.append("s").done() is False


async def test_a_delete_is_refused_when_the_reserve_is_full_too(node):
    delete = node.sequencer.submit(DeleteStream("main", "s", ANY_VERSION, False), 1)
    await node.turn()
    for _ in range(2):
        node.complete_fetch()
        node.sync(DiskFull("full"))
        await node.turn()
    assert isinstance(delete.exception(), DiskFull)
    assert node.done is None
    after = node.append()
    await node.through()
    assert after.done()


@pytest.mark.parametrize("command", [
    SaveSnapshot("main", "s", 0, b"1"), CreateStore("x"), Append("main", [Write("s", ANY_VERSION, [])]),
])  # fmt: skip
async def test_commands_that_need_space_are_refused_at_once_while_the_disk_is_full(node, command):
    node.sequencer.disk_full = DiskFull("full")
    with pytest.raises(DiskFull):
        node.sequencer.submit(command, 1)
    node.sequencer.submit(DeleteStream("main", "s", ANY_VERSION, True), 1)
    node.sequencer.disk_full = None
    await node.through()


@pytest.mark.parametrize("which", ["sync", "fetch"])
async def test_a_storage_failure_fails_every_command_once_with_its_outcome(node, which):
    proposed = node.append()
    await node.turn()
    queued = node.append()
    if which == "sync":
        node.complete_fetch()
        node.sync(OSError("EIO"))
    else:
        node.fetches.pop()[1](ValueError("damaged"))
        node.sync()
    assert proposed.exception().outcome == "unknown"
    assert isinstance(queued.exception(), ShuttingDown)
    assert queued.exception().outcome == "not-applied"
    assert len(node.failures) == 1
    with pytest.raises(ShuttingDown):
        node.append()
    async with asyncio.timeout(TIMEOUT_S):
        await node.sequencer.close()
    assert node.memory.state.position == 0


async def test_closing_completes_all_accepted_commands(node):
    futures = [node.append() for _ in range(3)]
    closing = asyncio.ensure_future(node.sequencer.close())
    await node.turn()
    with pytest.raises(ShuttingDown):
        node.append()
    assert not closing.done()
    await node.through()
    await closing
    assert all(future.done() for future in futures)
    assert len(node.applied) == 1


async def test_a_failure_while_closing_ends_the_wait(node):
    future = node.append()
    closing = asyncio.ensure_future(node.sequencer.close())
    await node.turn()
    node.complete_fetch()
    node.sync(OSError("EIO"))
    async with asyncio.timeout(TIMEOUT_S):
        await closing
    assert future.exception().outcome == "unknown"


# --------------------------------------------------------------------------------- read sets


async def test_a_known_head_is_not_fetched_again(node):
    node.append("s")
    await node.through()
    node.append("s")
    await node.turn()
    assert node.fetches == []
    node.sync()


async def test_evicted_heads_are_fetched_again_correctly(node, monkeypatch):
    """A stream's cached head (its latest version) is evicted only after SQLite has committed the stream's events."""
    monkeypatch.setattr(memory_module, "HEADS_CACHED", 2)
    for n in range(6):
        node.append(f"s{n}", NO_STREAM)
        await node.through()
    assert all(f"s{n}" in node.memory.heads for n in range(6))
    node.sequencer.decider.flush()
    node.sequencer.committed(3, {"main": 3})
    node.append("other", NO_STREAM)
    await node.through()
    assert [n for n in range(6) if f"s{n}" in node.memory.heads] == [3, 4, 5]
    wrong, right = node.append("s0", NO_STREAM), node.append("s0", 0)
    await node.through()
    assert isinstance(wrong.exception(), WrongExpectedVersion)
    assert right.result().results == [1]


async def test_the_tail_stays_while_an_entry_is_undecided(node):
    """While a log entry waits to be applied, rows stay in memory even after they are committed to SQLite.

    The entry's data may have been read from SQLite before that commit, and would then lack those rows.
    """
    node.append("a")
    await node.through()
    node.append("b")
    await node.turn()
    node.sequencer.committed(1, {"main": 1})
    assert node.memory.base == 0
    await node.through()
    assert node.memory.base == 1


async def test_a_commit_report_for_a_dropped_store_does_not_affect_the_recreated_store(node):
    node.append("a")
    await node.through()
    for command in (DropStore("main"), CreateStore("main")):
        node.sequencer.submit(command, 0)
        await node.through()
    fresh = node.append("b")
    await node.through()
    node.sequencer.committed(1, {"main": 1})
    memory = node.sequencer.decider.stores["main"]
    assert fresh.result().position == 1
    assert memory.base == 0
    assert memory.tail.first_version("b") == 0


async def test_commands_for_a_dropped_store_never_reach_the_recreated_store(node):
    node.append("a")
    await node.turn()
    node.sequencer.submit(DropStore("main"), 0)
    create = node.sequencer.submit(CreateStore("main"), 0)
    await node.turn()
    node.complete_fetch()
    node.sync()
    await node.turn()
    late = node.append("a")
    await node.through()
    assert isinstance(late.exception(), NotFound)
    assert create.exception() is None
    assert node.sequencer.decider.stores["main"].state.position == 0
    assert node.sequencer.waiting == 0


async def test_a_retry_after_a_full_disk_waits_for_entries_committed_by_another_leader(node):
    """The node loses and regains leadership while a slow disk read for the retried command is in progress."""
    delete = node.sequencer.submit(DeleteStream("main", "s", ANY_VERSION, False), 10)
    await node.turn()
    node.sync(DiskFull("full"))
    node.term = 3
    other = Append("main", [Write("q", NO_STREAM, [ProposedEvent("x", False, "e", b"1")])])
    node.sequencer.take([Entry(1, 2, int(Kind.NORMAL), encode(Proposal(1, 1, [other])))])
    await node.turn()
    node.complete_fetch()
    await node.turn()
    assert len(node.proposed) == 1
    node.complete_fetch()
    await node.turn()
    assert node.sequencer.decider.applied_index == 1
    node.index = 1
    await node.through()
    assert (delete.exception(), node.failures) == (None, [])
