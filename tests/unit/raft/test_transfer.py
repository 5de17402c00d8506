"""Tests each rule of leadership transfer (Raft thesis, 3.10), whether requested or started by an elected witness."""

from __future__ import annotations

import pytest

from shoal.raft.errors import ChangeRefused, NotLeader
from shoal.raft.messages import NO_OP, Append, AskVote, TimeoutNow
from tests.support.raft.cluster import Cluster, configuration, led_by_a


def transfer(cluster: Cluster, name: str, target: str | None) -> str:
    chosen = cluster[name].transfer(target, cluster.now_ms)
    cluster.work(name)
    return chosen


def test_the_target_takes_over_at_once_although_the_leader_is_active() -> None:
    """Thesis 3.10, 4.2.3: the successor skips the pre-vote, and gets votes although the old leader is alive."""
    cluster = led_by_a()
    assert transfer(cluster, "A", "B") == "B"
    cluster.deliver()
    assert [cluster[name].leader for name in "ABC"] == ["B"] * 3
    assert cluster["B"].term == 3


def test_timeout_now_is_sent_only_when_the_target_has_all_entries() -> None:
    """Thesis 3.10, step 2."""
    cluster = led_by_a()
    index = cluster.propose("A")
    late = cluster.take(Append, to="B")
    transfer(cluster, "A", "B")
    assert cluster.waiting(TimeoutNow) == []
    cluster.deliver()
    assert cluster["A"].role == "leader"
    for sent in late:
        cluster.step(sent)
    cluster.deliver()
    assert cluster["B"].role == "leader"
    assert cluster["B"].log.commit == index + 1


def test_proposals_are_refused_during_a_transfer() -> None:
    """Raft thesis 3.10, step 1: with new entries arriving, the intended next leader might never catch up."""
    cluster = led_by_a()
    transfer(cluster, "A", "B")
    assert not cluster["A"].serves
    with pytest.raises(NotLeader, match="handed to B") as caught:
        cluster.propose("A")
    assert caught.value.leader == "B"
    with pytest.raises(NotLeader):
        cluster.change("A", configuration("AB"))
    with pytest.raises(NotLeader):
        transfer(cluster, "A", "C")


def test_a_transfer_is_aborted_if_the_target_does_not_take_over() -> None:
    """Thesis 3.10: after about one election timeout, the leader accepts requests again."""
    cluster = led_by_a()
    transfer(cluster, "A", "B")
    until_ms = cluster.now_ms + cluster["A"].timeout_ms
    while cluster.now_ms < until_ms:
        cluster.take(TimeoutNow)
        cluster.deliver()
        assert not cluster["A"].serves
        cluster.due("A")
    assert cluster.now_ms == until_ms
    assert cluster["A"].serves
    assert cluster.propose("A") > 0
    before_ms = cluster.now_ms
    cluster.due("A")
    assert cluster.now_ms > before_ms, "the expired deadline is cleared"


def test_timeout_now_is_sent_once() -> None:
    """The leader must not repeat TimeoutNow, because each one would start another election."""
    cluster = led_by_a()
    transfer(cluster, "A", "B")
    cluster.take(TimeoutNow)
    for _ in range(3):
        cluster.due("A")
        cluster.deliver(Append, "A")
        cluster.deliver(sender="B", to="A")
    assert cluster.waiting(TimeoutNow) == []


def test_the_default_target_is_the_most_up_to_date_live_voter() -> None:
    """Raft thesis, 3.10: leadership goes to the voter that needs the fewest entries to catch up."""
    cluster = led_by_a("ABCDE", members=configuration("ABCD", "E"))
    cluster.propose("A")
    cluster.take(Append, to="B")
    cluster.deliver()
    assert transfer(cluster, "A", None) == "D"
    cluster = led_by_a("ABCDE", members=configuration("ABCD", "E"))
    cluster.propose("A")
    cluster.deliver()
    cluster.cut("D")
    cluster.wait(800)
    cluster.due("A")
    cluster.deliver()
    cluster.wait(300)
    assert transfer(cluster, "A", None) == "C"


def test_a_member_that_cannot_lead_is_refused_as_the_target() -> None:
    """A transfer to a learner, a witness, a non-member or the leader itself is refused.

    A transfer without a target is refused if no other voter is alive.
    """
    cluster = led_by_a("ABLW", members=configuration("AB", "L", "W"))
    for target in ("L", "W", "X", "A"):
        with pytest.raises(ChangeRefused, match="cannot become the leader"):
            transfer(cluster, "A", target)
    cluster.wait(cluster["A"].timeout_ms + 1)
    with pytest.raises(ChangeRefused, match="alive"):
        transfer(cluster, "A", None)
    with pytest.raises(NotLeader, match="follower"):
        transfer(cluster, "B", "A")


def test_timeout_now_of_an_old_term_is_ignored() -> None:
    """Paper 5.1, for TimeoutNow."""
    cluster = led_by_a()
    cluster.inject("B", "A", TimeoutNow(1))
    assert (cluster["B"].role, cluster.waiting(AskVote)) == ("follower", [])


def test_a_leader_does_not_take_over_from_itself() -> None:
    """A leader ignores a late TimeoutNow (Raft's request to start an election) from its own term."""
    cluster = led_by_a()
    cluster.inject("A", "B", TimeoutNow(2))
    assert (cluster["A"].role, cluster["A"].term) == ("leader", 2)


def test_only_a_campaign_requested_by_the_leader_has_the_transfer_flag() -> None:
    """The transfer flag lets a candidate depose a live leader (Raft thesis, 4.2.3). Later elections must not set it."""
    cluster = led_by_a()
    cluster.cut("B")
    cluster.inject("B", "A", TimeoutNow(2))
    cluster.heal()
    cluster.crash("A")
    cluster.due("B")
    cluster.deliver(rounds=1)
    cluster.deliver(rounds=1)
    asked = cluster.waiting(AskVote, "B")
    assert asked
    assert [vote.transfer for vote in asked] == [False] * len(asked)


def test_an_elected_witness_updates_a_full_member_and_transfers_leadership() -> None:
    """Node A and the witness commit an entry while node B is down. Then A crashes and B restarts.

    Only the witness has the entry, so it must win the election, send the entry to B, and make B the leader.
    """
    cluster = led_by_a("ABW", members=configuration("AB", witnesses="W"))
    cluster.crash("B")
    index = cluster.propose("A")
    cluster.deliver()
    assert cluster["A"].log.commit == index
    cluster.crash("A")
    cluster.restart("B")
    cluster.run(10_000)
    assert (cluster["B"].role, cluster["W"].role) == ("leader", "follower")
    assert cluster.boards["B"].applied > index
    kinds = {entry.kind for entry in cluster.boards["B"].commands if entry.index > index}
    assert kinds == {NO_OP}, "the witness proposed nothing"
