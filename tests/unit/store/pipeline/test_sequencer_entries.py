"""Tests that the sequencer batches entries for the writer thread, and that a bad command fails no other command."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from shoal.errors import InternalError, Timeout
from shoal.model.machine.commands import Append, SaveSnapshot, Write
from shoal.raft.log import Configuration, Kind
from shoal.raft.messages import Entry
from shoal.store.pipeline import decider, sequencer
from shoal.store.state import memory
from shoal.types import ANY_VERSION
from tests.support.fakes.sequencer_harness import SequencerHarness


@pytest.fixture
async def node():
    return SequencerHarness()


async def decide_under_load(node, entries):
    """Commits and applies `entries` log entries in turn, while another append is always queued."""
    node.append()
    await node.through()
    node.sequencer.decider.flush()
    node.flushes.clear()
    node.append()
    for _ in range(entries):
        await node.turn()
        node.append()
        node.sync()


async def test_small_entries_are_flushed_to_the_writer_in_batches_under_load(node, monkeypatch):
    monkeypatch.setattr(decider, "HELD_COMMANDS", 3)
    await decide_under_load(node, 7)
    assert node.flushes == [3, 3]
    node.sequencer.decider.flush()
    assert node.flushes == [3, 3, 1]
    assert [entry.index for entry in node.applied] == list(range(1, 9))


async def test_the_entries_of_a_lone_writer_share_a_flush(node, monkeypatch):
    monkeypatch.setattr(sequencer, "LATE_FLUSH_MS", 3_600_000)
    for _ in range(3):
        node.append()
        await node.through()
    assert node.flushes == []


async def test_large_entries_go_to_the_writer_at_once(node, monkeypatch):
    monkeypatch.setattr(decider, "HELD_BYTES", 1)
    await decide_under_load(node, 4)
    assert node.flushes == [1, 1, 1]


async def test_a_command_that_cannot_be_encoded_fails_alone(node, caplog):
    good = node.append("good")
    bad = node.sequencer.submit(SaveSnapshot("main", "s", 0, object()), 1)
    await node.through()
    assert isinstance(bad.exception(), InternalError)
    assert bad.exception().outcome == "not-applied"
    assert good.result().position == 1
    bad = node.sequencer.submit(SaveSnapshot("main", "s", 0, object()), 1)  # the only command in its entry
    await node.through()
    assert isinstance(bad.exception(), InternalError)
    assert node.append().done() is False
    await node.through()
    assert node.failures == []
    assert "cannot be stored" in caplog.text


async def test_a_command_with_an_invalid_read_set_fails_alone(node):
    good = node.append("good")
    bad = node.sequencer.submit(Append("main", [Write(["s"], ANY_VERSION, [])]), 1)
    await node.through()
    assert isinstance(bad.exception(), InternalError)
    assert bad.exception().outcome == "not-applied"
    assert good.result().position == 1
    assert node.failures == []


async def test_an_unencodable_entry_of_encodable_commands_stops_the_node(node, monkeypatch):
    def encode(proposal):
        if proposal.clock_us:
            raise OverflowError
        return b""

    monkeypatch.setattr(sequencer, "encode", encode)
    future = node.append()
    await node.turn()
    assert isinstance(future.exception(), Timeout)
    assert len(node.failures) == 1


async def test_a_concurrent_configuration_entry_is_decided_in_log_order(node):
    done = node.append()
    await node.turn()
    node.sequencer.take([Entry(1, 1, int(Kind.CONFIGURATION), msgspec.msgpack.encode(Configuration()))])
    node.index = 1
    await node.through()
    assert done.result().position == 1
    node.sequencer.decider.flush()
    assert [entry.index for entry in node.applied] == [1, 2]
    assert node.sequencer.decider.applied_index == 2


async def test_cached_heads_that_an_entry_needs_stay_in_memory_until_it_is_decided(node, monkeypatch):
    """Applying a membership change must not evict the cached stream heads that a pending append still needs."""
    monkeypatch.setattr(memory, "HEADS_CACHED", 10)
    for number in range(12):
        node.append(f"s{number}")
    await node.through()
    node.sequencer.decider.flush()
    node.sequencer.committed(node.index, {"main": node.memory.state.position})
    future = node.append("s1")
    await node.turn()
    assert not node.fetches
    node.index += 1
    members = msgspec.msgpack.encode(Configuration())
    node.sequencer.take([Entry(node.index, 1, int(Kind.CONFIGURATION), members)])
    node.sync()
    await node.turn()
    assert (await future).results[0].version == 1
    assert node.failures == []


async def test_entries_that_wait_to_be_decided_are_limited_in_bytes(monkeypatch):
    monkeypatch.setattr(sequencer, "COMMITTED_BYTES", 100)
    waiting = sequencer.Committed()
    waiting.add([Entry(index, 1, int(Kind.NORMAL), bytes(30)) for index in range(1, 5)])
    assert waiting.is_full
    assert waiting.take().index == 1
    assert not waiting.is_full
    assert waiting.next_index == 2


async def test_a_follower_collects_entries_for_the_writer_until_a_timer_fires(node, monkeypatch):
    node.role, node.serves, node.leader = "follower", False, "other"
    timers = []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_later", lambda _, call: timers.append(call))
    for first in (1, 4):
        for index in range(first, first + 3):
            node.sequencer.take([Entry(index, 1, Kind.NO_OP, b"")])
            await node.turn()
        assert len(node.applied) == first - 1
        timers.pop()()
        assert not timers
    assert node.flushes == [3, 3]
