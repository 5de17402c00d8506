"""Tests that the Raft driver orders disk writes and messages so that it acknowledges only durable data."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.consensus.driver import RaftDriver
from shoal.errors import DiskFull, NoLeader
from shoal.raft.errors import ProtocolViolation
from shoal.raft.log import HardState, Kind
from shoal.raft.messages import NORMAL, Append, Appended, AskArrived, AskVote, Entry, TimeoutNow, Vote
from shoal.raft.node import RaftNode
from shoal.raft.state import Own
from shoal.store.common.ports import Proposed, Superseded
from shoal.testing.clock import FakeClock
from tests.support.raft.cluster import Journal, configuration, incarnation, log_of


class FakeNode:
    """A driver whose disk writes complete when the test decides. `actions` records what happened, in order."""

    def __init__(self, name: str = "A", voters: str = "ABC", terms: Iterable[int] = ()) -> None:
        journal = Journal(log_of(configuration(voters), terms), HardState(3))
        own = Own(name, incarnation(name))
        self.clock = FakeClock()
        core = RaftNode(own, journal.start(1), journal.hard_state, random=Random(1), now_ms=0)
        self.actions: list[tuple[Any, ...]] = []
        self.bulk: list[Any] = []
        self.jobs: list[tuple[Callable[[], object], Callable[[Any], None]]] = []
        self.error: BaseException | None = None
        self.failures: list[BaseException] = []
        self.driver = RaftDriver(
            core, self, self, self.clock, own=own, give_reserve=lambda: None, failed=self.failures.append
        )
        self.driver.peers = SimpleNamespace(send=self.send)
        self.driver.take = lambda entries: self.actions.extend(("take", e.index) for e in entries)

    # -- fake journal, worker and peers -----------------------------------------------------------

    def fits(self, size: int) -> bool:
        return True

    def append_records(self, records: list[tuple[Kind, int, int, bytes]], *, use_reserve: bool) -> int:
        if self.error is not None:
            raise self.error
        self.actions += [("write", Kind(kind).name, index) for kind, index, _, _ in records]
        return 1_000

    def submit(self, job: Callable[[], object], done: Callable[[Any], None]) -> None:
        self.jobs.append((job, done))

    def send(self, node_id: str, message: Any, *, bulk: bool = False) -> bool:
        self.actions.append(("send", node_id, message))
        if bulk:
            self.bulk.append(message)
        return True

    # -- test steps -------------------------------------------------------------------------------

    def disk(self) -> None:
        """Complete the disk jobs that are in flight."""
        jobs, self.jobs = self.jobs, []
        for job, done in jobs:
            try:
                outcome = job()
            except (OSError, DiskFull) as error:
                outcome = error
            done(outcome)

    async def receive(self, sender: str, message: Any) -> None:
        self.driver.receive(sender, message)
        await asyncio.sleep(0)

    def sent(self, kind: type) -> list[Any]:
        return [action[2] for action in self.actions if action[0] == "send" and isinstance(action[2], kind)]

    def propose(self, data: bytes = b"x") -> None:
        self.driver.propose(data, lambda outcome: self.actions.append(("done", outcome)))

    async def lead(self) -> int:
        """Win an election with B's vote, complete all disk writes, and return the index of the leader's no-op entry."""
        self.clock.advance(5_000)
        self.driver._on_timer()
        await self.receive("B", Vote(self.driver.term + 1, granted=True, pre=True))
        self.disk()
        await self.receive("B", Vote(self.driver.term, granted=True))
        assert self.driver.core.role == "leader"
        self.disk()
        return self.driver.core.log.last_index

    async def acknowledge(self, index: int, member: str = "B") -> None:
        """Receive a member's acknowledgement of all entries up to `index`."""
        await self.receive(
            member, Appended(self.driver.term, index, 0, 1_000, incarnation=incarnation(member))
        )


def append(term: int, prev: tuple[int, int], *entries: tuple[int, int], commit: int = 1) -> Append:
    made = [Entry(index, of, NORMAL, b"x") for index, of in entries]
    return Append(term, *prev, made, commit, 0, 1_000)


async def test_acknowledgements_and_votes_are_sent_only_after_the_write() -> None:
    """An acknowledgement or a vote is sent only after it is written to disk (paper, figure 2)."""
    for message in (append(4, (1, 1), (2, 4)), AskVote(4, 9, 9, incarnation("B"))):
        node = FakeNode("B")
        await node.receive("A", message)
        assert node.actions == []
        assert len(node.jobs) == 1
        node.disk()
        *writes, promise = [action[0] for action in node.actions]
        assert (set(writes), promise) == ({"write"}, "send")
        assert node.sent(Appended if isinstance(message, Append) else Vote)[-1].term == 4


async def test_term_and_vote_are_written_before_the_entries_of_the_batch() -> None:
    """The term and vote must reach the disk before the entries of the same batch (Raft paper, figure 2)."""
    node = FakeNode("B")
    await node.receive("A", append(4, (1, 1), (2, 4)))
    node.disk()
    assert [action[1:] for action in node.actions if action[0] == "write"] == [
        ("HARD_STATE", 0),
        ("NORMAL", 2),
    ]


async def test_entries_are_sent_while_the_leader_writes_them() -> None:
    """The leader replicates entries without waiting for its own disk write (Raft thesis 10.2.1)."""
    node = FakeNode()
    await node.acknowledge(await node.lead())
    node.actions.clear()
    node.propose()
    assert [e.index for m in node.sent(Append) for e in m.entries] == [3]
    assert "write" not in [action[0] for action in node.actions]


async def test_the_question_for_entries_queues_behind_them_and_heartbeats_do_not() -> None:
    node = FakeNode()
    await node.acknowledge(await node.lead())
    node.bulk.clear()
    node.propose()
    node.clock.advance(300)
    node.driver._on_timer()
    assert [(type(m), len(m.entries)) for m in node.bulk] == [(Append, 1), (AskArrived, 0)]


async def test_a_proposal_completes_when_it_is_committed_and_locally_durable() -> None:
    """A proposal completes only when it is both committed by a quorum and durable on the leader's own disk."""
    node = FakeNode()
    await node.acknowledge(await node.lead())
    node.actions.clear()
    node.propose()
    node.disk()
    assert ("done", Proposed(3, 4)) not in node.actions
    await node.acknowledge(3)
    assert ("done", Proposed(3, 4)) in node.actions
    node.actions.clear()
    node.propose()
    await node.acknowledge(4)
    await node.acknowledge(4, "C")
    assert ("done", Proposed(4, 4)) not in node.actions
    node.disk()
    assert ("done", Proposed(4, 4)) in node.actions


async def test_committed_entries_are_delivered_in_log_order() -> None:
    """State-machine safety: local proposals and the entries of other leaders are applied in one order."""
    node = FakeNode(terms=[3, 3])
    assert await node.lead() == 4
    await node.acknowledge(4)
    changing = asyncio.create_task(node.driver.change(configuration("ABC", learners="D")))
    await asyncio.sleep(0)
    node.propose()
    node.disk()
    node.disk()
    await node.acknowledge(6)
    assert await changing == 5
    order = [action for action in node.actions if action[0] in ("take", "done")]
    assert order == [("take", 2), ("take", 3), ("take", 4), ("take", 5), ("done", Proposed(6, 4))]


async def test_a_command_follows_only_committed_ones() -> None:
    """A restarted node takes each command in its journal as proof that the one before is committed."""
    node = FakeNode()
    began = await node.lead()
    node.propose()
    await node.acknowledge(began)
    assert [type(action[1]) for action in node.actions if action[0] == "done"] == [Superseded]
    node.propose()
    assert not node.failures
    node.propose()
    assert [type(each) for each in node.failures] == [ProtocolViolation]
    assert node.driver.core.log.last_index == began + 1


async def test_a_leader_of_another_history_is_reported_and_not_followed() -> None:
    node, reported = FakeNode("B"), []
    node.driver.forked = reported.append
    await node.receive("A", append(4, (1, 1), (2, 4), commit=2))
    await node.receive("A", append(4, (1, 1), (2, 3)))
    assert (reported, node.driver.leader, node.failures) == (["A"], None, [])


async def test_no_proposal_is_accepted_before_earlier_commits_are_delivered() -> None:
    """A proposal accepted too early would be applied before the committed entries, and nodes would diverge."""
    node = FakeNode(terms=[3, 3])
    index = await node.lead()
    held = Appended(node.driver.term, index, 0, 1_000, incarnation=incarnation("B"))
    node.driver.receive("B", held)
    assert node.driver.commit_index == index
    assert not node.driver.serves
    await asyncio.sleep(0)
    assert ("take", index) in node.actions
    assert node.driver.serves


async def test_a_proposal_overwritten_by_another_leader_is_superseded() -> None:
    """An entry is identified by its index and its term, not by its index alone (paper 5.3)."""
    node = FakeNode()
    await node.acknowledge(await node.lead())
    changing = asyncio.create_task(node.driver.change(configuration("ABC", learners="D")))
    await asyncio.sleep(0)
    node.propose()
    node.disk()
    node.disk()
    node.actions.clear()
    await node.receive("C", append(6, (2, 4), (3, 6), commit=3))
    node.disk()
    outcomes = [action[1] for action in node.actions if action[0] == "done"]
    assert [(type(outcome), outcome.term) for outcome in outcomes] == [(Superseded, 6)]
    with pytest.raises(Superseded):
        await changing
    assert ("take", 3) in node.actions


async def test_a_disk_failure_stops_the_node_and_nothing_is_acknowledged() -> None:
    """After a failed sync, it is unknown which data is durable."""
    node = FakeNode("B")
    node.error = OSError("I/O error")
    await node.receive("A", append(4, (1, 1), (2, 4)))
    node.disk()
    assert node.actions == []
    assert node.failures == [node.error]
    await node.receive("C", append(5, (1, 1)))
    assert (node.actions, node.jobs) == ([], [])


async def test_a_write_to_a_full_disk_is_retried_and_not_acknowledged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A follower with a full disk keeps running, and acknowledges an entry only once a retry has written it."""
    later: list[Callable[[], None]] = []
    node = FakeNode("B")
    node.error = DiskFull("no room")
    await node.receive("A", append(4, (1, 1), (2, 4)))
    monkeypatch.setattr(node.driver._loop, "call_later", lambda _, call, *a: later.append(lambda: call(*a)))
    node.disk()
    assert (node.actions, node.failures, node.driver.disk_full) == ([], [], True)
    node.error = None
    monkeypatch.undo()
    later[-1]()
    node.disk()
    assert node.sent(Appended)[-1].matched == 2
    assert not node.driver.disk_full


async def test_a_write_is_not_retried_while_the_node_becomes_the_sole_voter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node that becomes the sole voter writes new log entries.

    If it retried an earlier failed journal write meanwhile, old entries would take the indexes of the new ones.
    """
    later: list[Callable[[], None]] = []
    node = FakeNode("B")
    node.error = DiskFull("no room")
    await node.receive("A", append(4, (1, 1), (2, 4)))
    monkeypatch.setattr(node.driver._loop, "call_later", lambda _, call, *a: later.append(lambda: call(*a)))
    node.disk()
    node.error = None
    again = later.pop()
    alone = asyncio.create_task(node.driver.become_sole_voter(Random(2)))
    await asyncio.sleep(0)
    assert len(node.jobs) == 1
    again()
    assert (len(node.jobs), len(later)) == (1, 1)
    alone.cancel()
    node.driver._is_replacing_core = False
    later.pop()()
    assert len(node.jobs) == 2


async def test_two_leaders_in_a_term_stop_the_driver() -> None:
    """A protocol violation that the core detects is fatal."""
    node = FakeNode()
    await node.lead()
    await node.receive("B", append(4, (1, 1)))
    assert "both lead in term 4" in str(node.failures[0])
    node.actions.clear()
    await node.receive("B", AskVote(9, 9, 9, incarnation("A"), transfer=True))
    assert node.actions == []


async def test_concurrent_reads_share_a_round_and_fail_without_a_leader() -> None:
    """Thesis 6.4: one round of heartbeats serves a batch of reads."""
    node = FakeNode()
    await node.acknowledge(await node.lead())
    node.actions.clear()
    reads = [asyncio.ensure_future(node.driver.read_index(confirmed=True)) for _ in range(3)]
    for _ in range(3):
        await asyncio.sleep(0)
    assert [m.read_round for m in node.sent(Append) if m.read_round] == [1, 1], (
        "the other messages only announce the commit"
    )
    assert not any(read.done() for read in reads)
    await node.receive("B", Appended(4, 2, 1, 1_000, incarnation=incarnation("B")))
    assert await asyncio.gather(*reads) == [2, 2, 2]
    read = asyncio.ensure_future(node.driver.read_index(confirmed=True))
    for _ in range(3):
        await asyncio.sleep(0)
    await node.receive("B", append(9, (2, 4)))
    with pytest.raises(NoLeader):
        await read


async def test_a_cancelled_read_does_not_affect_the_others_in_its_batch() -> None:
    node = FakeNode()
    await node.acknowledge(await node.lead())
    cancelled, read = (asyncio.ensure_future(node.driver.read_index(confirmed=True)) for _ in range(2))
    for _ in range(3):
        await asyncio.sleep(0)
    cancelled.cancel()
    await node.receive("B", Appended(4, 2, 1, 1_000, incarnation=incarnation("B")))
    assert await read == 2
    assert cancelled.cancelled()


async def test_no_read_waits_for_a_driver_that_has_stopped() -> None:
    """A read fails with NoLeader whether it was requested well before, just before or after the stop."""
    node = FakeNode()
    await node.acknowledge(await node.lead())
    reads = [asyncio.ensure_future(node.driver.read_index(confirmed=True))]
    for _ in range(3):
        await asyncio.sleep(0)
    reads.append(asyncio.ensure_future(node.driver.read_index(confirmed=True)))
    await asyncio.sleep(0)
    node.driver.stop()
    reads.append(asyncio.ensure_future(node.driver.read_index(confirmed=False)))
    async with asyncio.timeout(5):
        outcomes = await asyncio.gather(*reads, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [NoLeader] * 3


async def test_a_leader_with_a_full_disk_tries_one_transfer_and_then_reports_it() -> None:
    """The leader tries to transfer leadership, as another member may have space. If that fails, it returns DiskFull."""
    node = FakeNode()
    node.fits = lambda size: False

    def reserve_space(size: int, *, use_reserve: bool) -> None:
        raise DiskFull("full")

    node.reserve_space = reserve_space
    index = await node.lead()
    await node.acknowledge(index)
    node.propose()
    node.disk()
    assert isinstance(node.actions[-1][1], Superseded)
    assert node.sent(TimeoutNow)
    for _ in range(6):
        node.clock.advance(500)
        await node.acknowledge(index)
        node.driver._on_timer()
    assert node.driver.serves  # No member took over.
    node.propose()
    node.disk()
    assert isinstance(node.actions[-1][1], DiskFull)
    assert len(node.sent(TimeoutNow)) == 1
