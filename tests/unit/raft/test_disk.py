"""Tests for how Raft handles slow or stalled disks: when it acknowledges, and which election timeout it uses."""

from __future__ import annotations

import pytest

from shoal.raft.messages import Append, Appended, TimeoutNow
from shoal.raft.state import TIMEOUT_MS_MAX, TIMEOUT_MS_MIN, WAITING_MAX
from tests.support.raft.cluster import Cluster, configuration, led_by_a


def test_a_follower_acknowledges_only_what_is_durable() -> None:
    """Paper, figure 2: an acknowledged entry survives a power cut."""
    cluster = led_by_a()
    cluster.slow.add("B")
    index = cluster.propose("A")
    cluster.deliver(Append, to="B")
    assert cluster.waiting(Appended, "B") == []
    cluster.due("A")  # The response to a heartbeat, or to `AskArrived`, covers only the durable entries.
    cluster.deliver(Append, to="B")
    assert [ack.matched for ack in cluster.waiting(Appended, "B")] == [index - 1, index - 1]
    cluster.persist("B")
    assert cluster.waiting(Appended, "B")[-1].matched == index


def test_entries_replaced_while_they_were_written_do_not_become_durable() -> None:
    """A new leader replaces entries while they are being written. That write must not count for the new entries."""
    cluster = Cluster("ABCD", logs={"A": [2, 2], "D": [3]}, terms=dict.fromkeys("ABCD", 3))
    cluster.slow.add("B")
    old = cluster.boards["A"].journal.entries[1:]
    new = cluster.boards["D"].journal.entries[1:]
    cluster.inject("B", "A", Append(3, 1, 1, old, 1, 0, 1_000))
    cluster.inject("B", "D", Append(4, 1, 1, new, 1, 0, 1_000))
    cluster.persist("B")
    assert cluster["B"].log.durable == 1
    assert [ack.matched for ack in cluster.waiting(Appended, "B") if ack.term == 4] == []
    cluster.persist("B")
    assert cluster["B"].log.durable == 2
    assert [ack.matched for ack in cluster.waiting(Appended, "B") if ack.term == 4][-1] == 2
    assert [e.term for e in cluster.boards["B"].journal.entries] == [1, 3]


def test_entries_that_replace_durable_ones_need_their_own_write() -> None:
    """A log index that was already durable must be synced again after its entry is replaced.

    Until then, the disk still holds the old entry. See figure 2 of the Raft paper.
    """
    cluster = Cluster(logs={"A": [3], "B": [2, 2]}, terms={"B": 3})
    cluster.slow.add("B")
    cluster.inject("B", "A", Append(3, 1, 1, cluster.boards["A"].journal.entries[1:], 2, 0, 1_000))
    assert (cluster["B"].log.durable, cluster["B"].log.commit) == (1, 2)
    assert (cluster.waiting(Appended), cluster.boards["B"].applied) == ([], 1)
    cluster.persist("B")
    assert [ack.matched for ack in cluster.waiting(Appended)] == [2]
    assert cluster.boards["B"].applied == 2


def test_a_leader_sends_entries_while_it_writes_them_and_counts_itself_after() -> None:
    """Raft thesis 10.2.1: a leader sends entries while it is still writing them to its own disk.

    It counts itself towards the quorum only when that write is done.
    """
    cluster = led_by_a()
    cluster.slow.add("A")
    cluster.cut("C")
    index = cluster.propose("A")
    assert len(cluster.waiting(Append, to="B")) == 1
    cluster.deliver()
    assert cluster["A"].followers()["B"][0] == index
    assert cluster["A"].log.commit == index - 1
    cluster.persist("A")
    assert cluster["A"].log.commit == index


def test_followers_may_commit_before_the_leaders_write_completes() -> None:
    """Raft thesis 10.2.1: an entry can commit before the leader has written it to disk.

    The leader still applies the entry only after its own write completes.
    """
    cluster = led_by_a()
    cluster.slow.add("A")
    index = cluster.propose("A")
    cluster.deliver()
    assert cluster["A"].log.commit == index
    assert cluster.boards["A"].applied == index - 1
    cluster.due("A")
    cluster.deliver()
    assert cluster.boards["B"].applied == index
    cluster.persist("A")
    assert cluster.boards["A"].applied == index


def test_a_follower_applies_only_what_is_durable_in_its_own_journal() -> None:
    """Otherwise a follower's databases could be ahead of its journal after a power cut."""
    cluster = led_by_a()
    cluster.slow.add("B")
    index = cluster.propose("A")
    cluster.deliver()
    cluster.propose("A")
    cluster.deliver()
    assert cluster["B"].log.commit == index, "the next Append carries the commit index"
    assert cluster.boards["B"].applied == index - 1
    cluster.persist("B")
    assert cluster.boards["B"].applied == index


def test_one_write_at_a_time_and_in_order() -> None:
    """Raft hands out one batch to persist (a `Ready`) at a time. `advance` refuses any other batch."""
    cluster = led_by_a("A", members=configuration("A"))
    cluster.slow.add("A")
    cluster.propose("A")
    first = cluster.boards["A"].pending
    cluster.propose("A")
    assert cluster.boards["A"].pending is first
    cluster.persist("A")
    second = cluster.boards["A"].pending
    assert [entry.index for entry in second.entries] == [4]
    with pytest.raises(ValueError, match="persisted last"):
        cluster["A"].advance(first, cluster.now_ms)


def test_entries_lost_in_a_power_cut_are_sent_again() -> None:
    """Paper 5.5: the leader retries until a crashed follower has every entry."""
    cluster = led_by_a()
    cluster.slow.add("B")
    index = cluster.propose("A")
    cluster.deliver()
    cluster.slow.discard("B")
    cluster.restart("B")
    assert cluster["B"].log.last_index == index - 1
    cluster.run(600)
    assert cluster.boards["B"].applied == index


@pytest.mark.parametrize("busy", ["A", "ABC"])
def test_a_leader_outlasts_syncs_of_three_seconds(busy: str) -> None:
    cluster = led_by_a()
    cluster.slow.update(busy)
    for _ in range(3):
        index = cluster.propose("A")
        cluster.run(3_200)
        for name in busy:
            cluster.persist(name)
        cluster.deliver()
        assert (cluster["A"].serves, cluster["A"].term, cluster.boards["A"].applied) == (True, 2, index)


def test_a_leader_whose_disk_hangs_transfers_leadership() -> None:
    """A leader with a hung disk still sends heartbeats, so no follower would start an election by itself."""
    cluster = led_by_a()
    cluster.slow.add("A")
    index = cluster.propose("A")
    cluster.run(4_500)
    successor = cluster["B"].leader
    assert successor in ("B", "C")
    assert cluster[successor].term == 3
    assert cluster[successor].log.commit == index + 1, "nothing acknowledged or sent is lost"


def test_a_leader_whose_disk_hangs_and_who_has_no_successor_steps_down() -> None:
    """The leader steps down. It must not keep retrying a leadership transfer while its disk hangs."""
    cluster = led_by_a("ABW", members=configuration("AB", witnesses="W"))
    cluster.cut("B")
    cluster.run(900)
    cluster.slow.add("A")
    cluster.propose("A")
    cluster.run(3_500)
    calls = 0
    while cluster["A"].role == "leader":
        calls += 1
        assert calls < 20, "the leader neither transfers leadership nor steps down"
        cluster.due("A")
        cluster.deliver()
    assert cluster["A"].stalled(cluster.now_ms)
    assert (cluster["W"].term, cluster.waiting(TimeoutNow)) == (2, []), "a witness is not a successor"


def test_a_leader_whose_disk_hangs_and_whose_successor_does_not_take_over_steps_down() -> None:
    """After a leadership transfer times out (Raft thesis 3.10), a leader with a hung disk must still step down."""
    cluster = led_by_a()
    cluster.slow.add("A")
    cluster.propose("A")
    cluster.run(3_500)
    calls = 0
    while cluster["A"].role == "leader":
        calls += 1
        assert calls < 20
        cluster.due("A")
        cluster.take(TimeoutNow)
        cluster.deliver()
    assert cluster["B"].leader == "A"


def test_a_sole_voter_waits_for_its_disk() -> None:
    """A sole voter with a slow disk stays leader, because no other member could lead. It must not busy-wait."""
    cluster = led_by_a("A", members=configuration("A"))
    cluster.slow.add("A")
    index = cluster.propose("A")
    for _ in range(20):
        before_ms = cluster.now_ms
        cluster.due("A")
        assert cluster.now_ms > before_ms
    cluster.persist("A")
    assert (cluster["A"].role, cluster["A"].term, cluster.boards["A"].applied) == ("leader", 2, index)


def test_a_member_whose_disk_hangs_does_not_campaign() -> None:
    """A member with a hung disk cannot persist its vote, so it does not campaign, even when it receives TimeoutNow."""
    cluster = led_by_a()
    cluster.slow.add("B")
    cluster.propose("A")
    cluster.deliver(Append, to="B")
    cluster.cut("B")
    cluster.take()
    cluster.cuts.clear()
    cluster.due("B")
    assert cluster["B"].role == "follower"
    cluster.inject("B", "A", TimeoutNow(2))
    assert (cluster["B"].role, cluster["B"].term, cluster.wire) == ("follower", 2, [])
    cluster.persist("B")
    cluster.due("B")
    assert cluster["B"].role == "pre-candidate"


def test_responses_do_not_pile_up_while_the_write_of_a_term_hangs() -> None:
    cluster = Cluster()
    cluster.slow.add("B")
    rounds = 2 * WAITING_MAX
    for read_round in range(1, rounds + 1):
        cluster.inject("B", "A", Append(3, 1, 1, [], 1, read_round, 1_000))
    assert cluster.waiting(Appended, "B") == []
    cluster.persist("B")
    responses = cluster.waiting(Appended, "B")
    assert len(responses) <= WAITING_MAX + 1
    assert responses[-1].read_round == rounds


@pytest.mark.parametrize(
    ("preferred", "agreed"),
    [
        ({"A": 300, "B": 400, "C": 350}, 400),
        ({"A": 700, "B": 400, "C": 350}, 700),
        ({"A": 1, "B": 1, "C": 1}, TIMEOUT_MS_MIN),
        ({"A": 300, "B": 60_000, "C": 300}, TIMEOUT_MS_MAX),
    ],
)
def test_all_members_use_the_longest_preferred_timeout(preferred: dict[str, int], agreed: int) -> None:
    """Each member prefers an election timeout.

    The leader sends the longest to all, clamped to between 0.3 s and 5 s.
    """
    cluster = led_by_a()
    assert [cluster[name].timeout_ms for name in "ABC"] == [1_000] * 3
    for name, preferred_timeout_ms in preferred.items():
        cluster[name].set_preferred_timeout(preferred_timeout_ms)
    cluster.run(3_000)
    assert [cluster[name].timeout_ms for name in "ABC"] == [agreed] * 3
    assert cluster["B"].deadline_ms() - cluster.now_ms >= agreed - agreed // 4 - 5
