"""How a follower handles the leader's refusal of a forwarded command."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from shoal.errors import (
    ConditionFailed,
    DiskFull,
    EventIdReused,
    InternalError,
    NoLeader,
    ShoalError,
    ShuttingDown,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.model.machine.commands import CreateStore, Origin
from shoal.store.pipeline.forwarding import RESEND_MS, AcceptedCommands, Forward, Forwarding, Refused, refusal
from shoal.store.pipeline.lanes import Pending

TERM = 7


class Follower:
    """A follower that records the messages it sends."""

    def __init__(self, *, sends: bool = True) -> None:
        self.sent: list[tuple[str, Forward]] = []
        self.sends = sends
        self.forwarding = Forwarding("n2", 100, self._send)

    def _send(self, node_id: str, value: Any) -> bool:
        self.sent.append((node_id, value))
        return self.sends

    def forward(self) -> Pending:
        pending = Pending(CreateStore("main"), 10, 5_000, asyncio.get_running_loop().create_future(), 0)
        self.left = self.forwarding.forward([pending], "n1", TERM, 1_000)
        return pending


REFUSALS = [
    WrongExpectedVersion("s", 3, 5),
    ConditionFailed(9),
    EventIdReused("s", "e"),
    StreamTombstoned("s"),
    DiskFull("the disk is full"),
]


@pytest.mark.parametrize("error", REFUSALS, ids=lambda error: error.code)
async def test_a_refusal_by_the_leader_becomes_the_same_error_on_the_follower(error: ShoalError) -> None:
    follower = Follower()
    pending = follower.forward()
    assert follower.forwarding.refused(refusal(TERM, 100, error)) is None
    raised = pending.future.exception()
    assert type(raised) is type(error)
    assert (str(raised), raised.facts, raised.__dict__) == (str(error), error.facts, error.__dict__)
    assert follower.forwarding.waiting == 0


async def test_an_unreadable_refusal_becomes_an_internal_error() -> None:
    follower = Follower()
    pending = follower.forward()
    follower.forwarding.refused(Refused(TERM, 100, "wrong-expected-version", "it is not", {}))
    assert isinstance(pending.future.exception(), InternalError)


@pytest.mark.parametrize("error", [NoLeader("none"), ShuttingDown("closing")], ids=lambda error: error.code)
async def test_a_refusal_unrelated_to_the_command_returns_it_for_a_retry(error: ShoalError) -> None:
    follower = Follower()
    pending = follower.forward()
    assert follower.forwarding.refused(refusal(TERM, 100, error)) is pending
    assert not pending.future.done()


async def test_a_refusal_from_another_term_is_ignored() -> None:
    follower = Follower()
    pending = follower.forward()
    assert follower.forwarding.refused(refusal(TERM - 1, 100, DiskFull("full"))) is None
    assert not pending.future.done()
    assert follower.forwarding.waiting == 1


async def test_only_an_entry_of_a_later_term_returns_commands_for_a_retry() -> None:
    follower = Follower()
    pending = follower.forward()
    assert follower.forwarding.take_unapplied(TERM) == []
    assert follower.forwarding.take_unapplied(TERM + 1) == [pending]
    assert follower.forwarding.take_applied([Origin(0, "n2", 100)]) == {}


async def test_a_command_that_was_not_sent_is_not_in_flight() -> None:
    follower = Follower(sends=False)
    follower.forward()
    assert not follower.left
    assert follower.forwarding.waiting == 0


async def test_a_command_sent_twice_in_a_term_is_accepted_once() -> None:
    follower, taken = Follower(), AcceptedCommands()
    follower.forward()
    follower.forwarding.resend("n1", TERM, 1_000 + RESEND_MS)
    (_, first), (_, second) = follower.sent
    assert [item.number for item in taken.fresh("n2", first)] == [100]
    assert taken.fresh("n2", second) == []
