"""Tests that a command forwarded to the leader is applied exactly once, and returns its result.

This must hold when messages are lost or duplicated, and when the leader changes.
"""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import NoLeader, Timeout, TooBusy, WrongExpectedVersion
from shoal.model.machine.commands import Append, Write
from shoal.model.machine.machine import StoreState
from shoal.raft.log import Kind
from shoal.raft.messages import Entry
from shoal.store.common.ports import Superseded
from shoal.store.pipeline import forwarding
from shoal.store.pipeline.forwarding import AcceptedCommands, Forward, ForwardedCommand, Refused
from shoal.store.state.memory import StoreMemory
from shoal.types import ANY_VERSION, NO_STREAM, Condition, Query, QueryItem
from tests.support.fakes.sequencer_harness import SequencerHarness


class Pair:
    """A follower and its leader. The follower's messages are queued in `wire` until the test delivers them."""

    def __init__(self) -> None:
        self.wire: list[Forward] = []
        self.refusals: list[Refused] = []
        self.connected = True
        self.follower = SequencerHarness("follower", self._send)
        self.leader = SequencerHarness("leader")
        self.leader.sequencer.followers.refuse = lambda _node, refused: self.refusals.append(refused)
        self.lead(term=1)

    def _send(self, leader: str, value: Forward) -> bool:
        assert leader == "leader"
        if self.connected:
            self.wire.append(value)
        return self.connected

    def lead(self, term: int, *, serves: bool = True) -> None:
        self.leader.term = self.follower.term = term
        self.leader.serves = serves
        self.follower.role, self.follower.serves, self.follower.leader = "follower", False, "leader"

    async def deliver(self) -> None:
        """Delivers the waiting messages to the leader."""
        sent, self.wire = self.wire, []
        for forward in sent:
            self.leader.sequencer.followers.take("follower", forward)
        await self.leader.turn()

    async def commit(self) -> None:
        """Commits the entry that the leader has proposed, and applies it on both nodes."""
        payload = self.leader.payload
        while self.leader.fetches:
            self.leader.complete_fetch()
        self.leader.sync()
        await self.apply(payload)

    async def apply(self, payload: bytes, kind: Kind = Kind.NORMAL) -> None:
        """Applies an entry on the follower."""
        self.follower.index += 1
        self.follower.sequencer.take([Entry(self.follower.index, self.follower.term, int(kind), payload)])
        await self.follower.turn()
        while self.follower.fetches:
            self.follower.complete_fetch()
            await self.follower.turn()

    async def wait(self, ms: int) -> None:
        """Advances the follower's clock and runs its timeout check."""
        self.follower.clock.advance(ms)
        self.follower.sequencer._sweep()
        await self.follower.turn()


@pytest.fixture
async def pair():
    return Pair()


async def test_the_follower_responds_once_it_has_applied_the_command(pair):
    future = pair.follower.append(expected=NO_STREAM)
    await pair.follower.turn()
    await pair.deliver()
    assert not future.done()
    await pair.commit()
    assert (await future).results[0].version == 0
    assert pair.follower.sequencer.waiting == 0
    assert pair.leader.memory.heads["s"] == pair.follower.memory.heads["s"]


async def test_a_conflict_is_raised_on_the_follower(pair):
    first, second = pair.follower.append(expected=NO_STREAM), pair.follower.append(expected=NO_STREAM)
    await pair.follower.turn()
    await pair.deliver()
    await pair.commit()
    assert (await first).results[0].version == 0
    with pytest.raises(WrongExpectedVersion):
        await second


async def test_a_command_received_twice_is_proposed_once(pair):
    pair.follower.append()
    await pair.follower.turn()
    pair.wire *= 2
    await pair.deliver()
    assert [len(proposal.commands) for proposal, _ in pair.leader.proposed] == [1]
    assert pair.leader.sequencer.waiting == 0


async def test_a_lost_command_is_resent_after_the_resend_interval(pair):
    future = pair.follower.append()
    await pair.follower.turn()
    lost, pair.wire = pair.wire, []
    await pair.wait(forwarding.RESEND_MS - 1)
    assert pair.wire == []
    await pair.wait(1)
    assert len(lost) == len(pair.wire) == 1
    await pair.deliver()
    await pair.commit()
    assert (await future).results[0].version == 0


async def test_a_command_is_neither_resent_nor_given_up_while_the_link_is_transferring(pair):
    by_default, limited = pair.follower.append(), pair.follower.append("t", timeout_ms=6_000)
    await pair.follower.turn()
    pair.wire.clear()
    pair.follower.is_transferring = True
    for _ in range(8):
        await pair.wait(1_000)
    assert (pair.wire, by_default.done()) == ([], False)
    assert limited.exception().outcome == "unknown"
    pair.follower.is_transferring = False
    for _ in range(8):
        await pair.wait(1_000)
    assert pair.wire
    assert by_default.exception().outcome == "unknown"


async def test_a_transfer_does_not_delay_the_error_of_a_node_without_a_leader(pair):
    pair.follower.leader, pair.follower.is_transferring = None, True
    future = pair.follower.append()
    await pair.wait(5_000)
    assert isinstance(future.exception(), NoLeader)


async def test_a_command_is_not_resent_before_its_entry_can_have_come_back(pair):
    pair.follower.rtt_ms = 600
    pair.follower.append()
    await pair.follower.turn()
    pair.wire.clear()
    await pair.wait(1_300)
    assert pair.wire == []


async def test_commands_lost_with_a_connection_are_resent_before_newer_ones(pair):
    """Otherwise the appends of a caller that pipelines them would be reordered."""
    first = pair.follower.append()
    await pair.follower.turn()
    pair.wire.clear()
    pair.follower.sequencer.connection_broke()
    second = pair.follower.append()
    await pair.follower.turn()
    await pair.deliver()
    await pair.commit()
    assert [(await future).results[0].version for future in (first, second)] == [0, 1]


async def test_commands_forwarded_in_an_earlier_term_precede_newer_ones(pair):
    first = pair.follower.append()
    await pair.follower.turn()
    pair.wire.clear()
    pair.lead(term=2)
    second = pair.follower.append()
    await pair.follower.turn()
    assert pair.wire == []
    await pair.apply(b"", Kind.NO_OP)
    await pair.deliver()
    await pair.commit()
    assert [(await future).results[0].version for future in (first, second)] == [0, 1]


async def test_an_expired_command_no_longer_blocks_later_ones(pair):
    lost = pair.follower.append(timeout_ms=100)
    await pair.follower.turn()
    pair.wire.clear()
    pair.lead(term=2)
    kept = pair.follower.append()
    await pair.wait(100)
    with pytest.raises(Timeout):
        await lost
    await pair.deliver()
    await pair.commit()
    assert (await kept).results[0].version == 0


async def test_commands_refused_by_a_closing_leader_keep_their_order(pair):
    futures = [pair.follower.append() for _ in range(3)]
    await pair.follower.turn()
    pair.leader.sequencer._closing = True
    await pair.deliver()
    assert len(pair.refusals) == 3
    for refused in pair.refusals:
        pair.follower.sequencer.receive_refusal(refused)
    pair.leader.sequencer._closing = False
    pair.lead(term=2)
    pair.follower.sequencer.resume()
    await pair.follower.turn()
    await pair.deliver()
    await pair.commit()
    assert [(await future).results[0].version for future in futures] == [0, 1, 2]


async def test_a_condition_is_forwarded_unchanged(pair):
    """A follower leaves an append's condition for the leader to check.

    The follower's own check could be outdated, because the store may be recreated before the command reaches the
    leader.
    """
    pair.follower.memory.state.position = pair.follower.memory.base = 10
    condition = Condition(Query((QueryItem(types=("e",)),)), after=3)
    pair.follower.append(condition=condition)
    await pair.follower.turn()
    (item,) = msgspec.msgpack.decode(pair.wire[0].items, type=list[ForwardedCommand])
    assert isinstance(item.command, Append)
    assert item.command.condition == condition
    assert pair.follower.searches == []


async def test_a_command_that_could_not_be_sent_is_sent_later(pair):
    pair.connected = False
    future = pair.follower.append()
    await pair.follower.turn()
    assert pair.wire == []
    pair.connected = True
    pair.follower.sequencer.resume()
    await pair.follower.turn()
    await pair.deliver()
    await pair.commit()
    assert (await future).results[0].version == 0


async def test_a_leader_that_does_not_serve_yet_queues_commands(pair):
    """The leader queues forwarded and local commands until the first entry of its term is committed."""
    pair.lead(term=2, serves=False)
    theirs, own = pair.follower.append(), pair.leader.append("own")
    await pair.follower.turn()
    await pair.deliver()
    assert pair.leader.proposed == []
    pair.leader.serves = True
    pair.leader.sequencer.resume()
    await pair.leader.turn()
    await pair.commit()
    assert (await theirs).results[0].version == 0
    assert (await own).results[0].version == 0


async def test_a_leader_ignores_commands_forwarded_in_another_term(pair):
    pair.follower.append()
    await pair.follower.turn()
    pair.leader.term = 2
    await pair.deliver()
    assert pair.leader.proposed == []
    assert pair.leader.sequencer.waiting == 0


async def test_a_command_is_resent_to_the_new_leader_after_an_entry_of_a_later_term(pair):
    """Once an entry of the new term is applied, the old proposal can no longer commit, so resending is safe."""
    future = pair.follower.append()
    await pair.follower.turn()
    pair.wire.clear()
    pair.lead(term=2)
    await pair.wait(forwarding.RESEND_MS)
    assert pair.wire == []  # the command may still commit, so resending could apply it twice
    await pair.apply(b"", Kind.NO_OP)
    assert [forward.term for forward in pair.wire] == [2]
    await pair.deliver()
    await pair.commit()
    assert (await future).results[0].version == 0


async def test_a_command_committed_by_an_earlier_leader_is_not_resent(pair):
    future = pair.follower.append()
    await pair.follower.turn()
    await pair.deliver()
    payload = pair.leader.payload
    pair.follower.index += 1
    late = Entry(pair.follower.index, 1, int(Kind.NORMAL), payload)
    pair.lead(term=2)
    pair.follower.index += 1
    pair.follower.sequencer.take([late, Entry(pair.follower.index, 2, int(Kind.NO_OP), b"")])
    await pair.follower.turn()
    while pair.follower.fetches:
        pair.follower.complete_fetch()
        await pair.follower.turn()
    assert (await future).results[0].version == 0
    assert pair.wire == []


async def test_the_outcome_is_unknown_after_a_timeout(pair):
    future = pair.follower.append(timeout_ms=100)
    await pair.follower.turn()
    await pair.wait(100)
    with pytest.raises(Timeout) as caught:
        await future
    assert caught.value.outcome == "unknown"


async def test_the_outcome_is_not_applied_without_a_leader(pair):
    pair.follower.leader = None
    future = pair.follower.append(timeout_ms=100)
    await pair.follower.turn()
    await pair.wait(100)
    with pytest.raises(NoLeader) as caught:
        await future
    assert caught.value.outcome == "not-applied"


@pytest.mark.parametrize("outcome", ["late", "failed"])
async def test_the_outcome_is_unknown_if_the_follower_cannot_decide_the_entry(pair, outcome):
    """A follower's caller gets an error if the follower receives the command's entry but cannot apply it.

    The command has already left the follower's table of forwarded commands at that point.
    """
    future = pair.follower.append(expected=NO_STREAM, timeout_ms=100)
    await pair.follower.turn()
    await pair.deliver()
    pair.follower.index += 1
    pair.follower.sequencer.take([Entry(pair.follower.index, 1, int(Kind.NORMAL), pair.leader.payload)])
    await pair.follower.turn()
    if outcome == "failed":
        pair.follower.fetches[0][1](OSError("no disk"))
    else:
        await pair.wait(100)
    with pytest.raises(Timeout) as caught:
        await future
    assert caught.value.outcome == "unknown"


async def test_resent_commands_are_split_to_fit_a_frame(pair):
    futures = [pair.follower.append(f"s{n}", size=700 * 1024) for n in range(5)]
    await pair.follower.turn()
    assert len(pair.wire) == 5, "a message must not wait for the response to the previous one"
    pair.wire.clear()
    await pair.wait(forwarding.RESEND_MS)
    assert len(pair.wire) == 5
    await pair.deliver()
    while pair.leader.done is not None:
        await pair.commit()
        await pair.leader.turn()
    assert [future.done() for future in futures] == [True] * 5


async def test_forwarded_bytes_are_limited_and_further_commands_wait_on_the_follower(pair, monkeypatch):
    monkeypatch.setattr(forwarding, "WAITING_BYTES", 1_000)
    first, second = pair.follower.append(size=1_000), None
    await pair.follower.turn()
    second = pair.follower.append("t", size=10)
    await pair.follower.turn()
    assert len(pair.wire) == 1
    await pair.deliver()
    await pair.commit()
    assert (await first).results[0].version == 0
    await pair.follower.turn()
    await pair.deliver()
    await pair.commit()
    assert (await second).results[0].version == 0


async def test_a_condition_on_a_store_unknown_to_the_leader_is_proposed_with_the_other_commands(pair):
    pair.follower.sequencer.decider.stores["gone"] = StoreMemory(StoreState())
    write = Write("s", ANY_VERSION, [])
    condition = Condition(Query((QueryItem(types=("e",)),)), after=0)
    command = Append("gone", [write], condition)
    lost = pair.follower.sequencer.submit(command, 10)
    kept = pair.follower.append()
    await pair.follower.turn()
    await pair.deliver()
    proposed = [command.store for proposal, _ in pair.leader.proposed for command in proposal.commands]
    assert sorted(proposed) == ["gone", "main"]
    lost.cancel()
    kept.cancel()


async def test_a_refusal_by_the_leader_reaches_the_caller(pair, monkeypatch):
    future = pair.follower.append()
    await pair.follower.turn()

    def full(*_):
        raise TooBusy("too many wait")

    monkeypatch.setattr(pair.leader.sequencer._queue.lanes, "put", full)
    await pair.deliver()
    (refused,) = pair.refusals
    pair.follower.sequencer.receive_refusal(msgspec.structs.replace(refused, term=9))
    assert not future.done()  # a refusal from another term is ignored
    pair.follower.sequencer.receive_refusal(refused)
    with pytest.raises(TooBusy, match="too many wait"):
        await future


async def test_a_deposed_leader_keeps_its_own_commands_for_the_next_leader(pair):
    own = pair.leader.append("own")
    await pair.leader.turn()
    pair.leader.role, pair.leader.serves, pair.leader.leader = "follower", False, None
    pair.leader.complete_fetch()
    pair.leader.sync(Superseded(2))
    await pair.leader.turn()
    assert not own.done()
    assert pair.leader.sequencer.waiting == 1


async def test_a_deposed_leader_drops_commands_that_were_forwarded_to_it(pair):
    """The follower resends its commands to the new leader. If the old leader did too, they would arrive twice."""
    pair.follower.append()
    await pair.follower.turn()
    await pair.deliver()
    pair.leader.role, pair.leader.serves, pair.leader.leader = "follower", False, "follower"
    pair.leader.complete_fetch()
    pair.leader.sync(Superseded(2))
    await pair.leader.turn()
    assert pair.leader.sequencer.waiting == 0
    assert pair.leader.proposed[1:] == []


async def test_a_reelected_leader_drops_commands_forwarded_in_its_earlier_term(pair):
    pair.follower.append()
    await pair.follower.turn()
    await pair.deliver()
    pair.leader.term = 3
    pair.leader.complete_fetch()
    pair.leader.sync(Superseded(2))
    await pair.leader.turn()
    assert pair.leader.proposed[1:] == []


def test_deduplication_state_is_bounded_and_evicted_commands_are_not_accepted_again(monkeypatch):
    monkeypatch.setattr(forwarding, "ACCEPTED_MAX", 3)
    taken = AcceptedCommands()

    def fresh(*numbers, instance=0):
        items = [(n, ("append", "main", []), 0, 1, 100) for n in numbers]
        monkeypatch.setattr(
            forwarding, "_items", _Items([forwarding.ForwardedCommand(*item) for item in items])
        )
        return [item.number for item in taken.fresh("a", Forward(1, instance, b""))]

    assert fresh(1, 2, 3, 4, 5) == [1, 2, 3, 4, 5]
    assert fresh(1, 2, 3, 4, 5) == []
    assert fresh(6) == [6]
    assert fresh(1, instance=7) == [1]  # a restarted process is a new instance, and may reuse command numbers
    assert fresh(1, instance=7) == []
    monkeypatch.setattr(forwarding, "INSTANCES_MAX", 3)
    for instance in range(100, 110):  # a node that restarts repeatedly
        assert fresh(1, instance=instance) == [1]
        assert fresh(1, instance=7) == []


class _Items:
    def __init__(self, items):
        self._found = items

    def decode(self, _):
        return self._found


@given(st.binary(max_size=200))
def test_forwarded_data_that_is_not_a_command_is_refused(raw):
    try:
        items = AcceptedCommands().fresh("a", Forward(1, 0, raw))
    except ValueError as error:
        assert "a forwarded data that is not a command" in str(error)
    else:
        assert all(isinstance(item, forwarding.ForwardedCommand) for item in items)


async def test_closing_waits_for_forwarded_commands(pair):
    future = pair.follower.append()
    await pair.follower.turn()
    closing = asyncio.create_task(pair.follower.sequencer.close())
    await pair.follower.turn()
    assert not closing.done()
    await pair.deliver()
    await pair.commit()
    await closing
    assert (await future).results[0].version == 0
