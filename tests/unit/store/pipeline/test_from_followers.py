"""Tests that a leader reports to a follower when a command that the follower forwarded fails.

They also cover shutting down while forwarded commands are in flight.
"""

from __future__ import annotations

import asyncio

import msgspec

from shoal.errors import Timeout, TooBusy, WrongExpectedVersion
from shoal.model.machine.commands import Append, CreateStore, DeleteSubscription, ProposedEvent, Write
from shoal.store.pipeline.forwarding import (
    Forward,
    ForwardedCommand,
    Forwarding,
    FromFollowers,
    Refused,
    refusal,
)
from shoal.store.pipeline.lanes import Pending
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from tests.support.fakes.sequencer_harness import SequencerHarness


class Leader:
    """A fake leader in term 3 that records queued commands and refusals."""

    def __init__(self) -> None:
        self.term = 3
        self.serves, self.role = True, "leader"
        self.leader = "me"
        self.queued: list[Pending] = []
        self.refused: list[Refused] = []
        self.followers = FromFollowers(
            self, FakeClock(), self.queued.append, lambda _node_id, refused: self.refused.append(refused)
        )


def recording_forwarder() -> tuple[Forwarding, list[Forward]]:
    sent: list[Forward] = []
    forwarding = Forwarding("n1", 7, lambda _leader, forward: sent.append(forward) or True)
    return forwarding, sent


def an_append(timeout_ms: int = 5_000) -> Pending:
    command = Append("main", [Write("s", ANY_VERSION, [ProposedEvent("id", False, "e", b"1")])])
    return Pending(command, 10, timeout_ms, asyncio.get_running_loop().create_future(), 0)


async def turns() -> None:
    for _ in range(3):
        await asyncio.sleep(0)


def test_an_error_decided_by_an_entry_is_not_sent_as_a_refusal() -> None:
    async def main() -> None:
        leader = Leader()
        forwarding, sent = recording_forwarder()
        assert forwarding.forward([an_append(), an_append()], "n2", 3, 0)
        leader.followers.take("n1", sent[0])
        decided, refused = leader.queued
        decided.future.set_exception(WrongExpectedVersion("s", 1, 2))
        refused.future.set_exception(TooBusy("later"))
        await turns()
        assert [(each.number, each.code) for each in leader.refused] == [(8, "too-busy")]

    asyncio.run(main())


def test_a_refusal_with_any_code_completes_the_call() -> None:
    async def main() -> None:
        forwarding, _ = recording_forwarder()
        pending = an_append()
        forwarding.forward([pending], "n2", 3, 0)
        forwarding.refused(refusal(3, 7, WrongExpectedVersion("s", 1, 2)))
        assert pending.future.done()
        assert "version 2" in str(pending.future.exception())

    asyncio.run(main())


async def test_closing_waits_for_forwarded_commands_without_spinning() -> None:
    node = SequencerHarness()
    node.role, node.serves, node.leader = "follower", False, "n2"
    node.sequencer._forwarding._send = lambda _leader, _forward: True
    taken = 0
    turn = node.sequencer._turn

    def counted() -> None:
        nonlocal taken
        taken += 1
        turn()

    node.sequencer._turn = counted
    future = node.append(timeout_ms=100)
    closing = asyncio.ensure_future(node.sequencer.close())
    for _ in range(100):
        await asyncio.sleep(0)
    assert not closing.done()
    assert taken < 10
    node.clock.advance(100)
    await asyncio.wait_for(closing, 5)
    assert isinstance(future.exception(), Timeout)


async def test_closing_does_not_wait_for_an_entry_whose_callers_have_timed_out() -> None:
    node = SequencerHarness()
    future = node.append(timeout_ms=100)
    await node.turn()
    closing = asyncio.ensure_future(node.sequencer.close())
    await node.turn()
    assert not closing.done()
    node.clock.advance(100)
    await asyncio.wait_for(closing, 5)
    assert future.exception().outcome == "unknown"


async def test_a_command_that_reached_the_log_gets_no_response_from_the_leader() -> None:
    """The follower applies the entry itself, and so computes the command's result or error locally."""
    node, refused = SequencerHarness(), []
    node.sequencer.followers.refuse = lambda *message: refused.append(message)
    commands = [DeleteSubscription("main", "missing"), CreateStore("new")]
    items = [ForwardedCommand(number, command, 0, 10, 5_000) for number, command in enumerate(commands)]
    node.sequencer.followers.take("n2", Forward(node.term, 0, msgspec.msgpack.encode(items)))
    await node.through()
    await node.sequencer.close()
    assert "new" in node.sequencer.decider.stores
    assert refused == []
