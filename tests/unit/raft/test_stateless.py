"""Tests for members without a state machine, such as witnesses.

These members keep the log and vote. If one is elected, it transfers leadership as soon as it can.
"""

from __future__ import annotations

from shoal.raft.entries import LogStart, LogView
from shoal.raft.messages import NO_OP, NORMAL, Entry, TimeoutNow
from tests.support.raft.cluster import Cluster, configuration, led_by_a


def entry(index: int, term: int) -> Entry:
    return Entry(index, term, NORMAL, b"x")


def rebuilding(cluster: Cluster, name: str) -> None:
    """Mark a node as having lost its databases."""
    cluster[name].rebuilding = True


def test_a_witness_that_leads_serves_no_clients() -> None:
    cluster = led_by_a("ABW", members=configuration("AB", witnesses="W"))
    cluster.crash("B")
    cluster.propose("A")
    cluster.deliver()
    cluster.crash("A")
    cluster.restart("B")
    led = False
    while not cluster["B"].serves and cluster.now_ms < 30_000:
        cluster.run(1)
        led |= cluster["W"].role == "leader"
        assert not cluster["W"].serves
    assert led
    assert cluster["B"].serves


def test_a_rebuilding_member_votes_and_transfers_leadership_if_elected() -> None:
    cluster = led_by_a("ABC")
    cluster.crash("C")
    index = cluster.propose("A")
    cluster.deliver()
    cluster.crash("A")
    cluster.restart("C")
    rebuilding(cluster, "B")
    cluster.run(10_000)
    assert (cluster["B"].role, cluster["C"].role) == ("follower", "leader")
    kinds = {e.kind for e in cluster.boards["C"].commands if e.index > index}
    assert kinds == {NO_OP}


def test_a_leader_serves_only_after_all_earlier_entries_are_delivered() -> None:
    """A new leader accepts no commands until it has applied its no-op entry, which a slow disk delays."""
    cluster = led_by_a("ABC")
    cluster["A"].transfer("B", cluster.now_ms)
    cluster.work("A")
    cluster.deliver(TimeoutNow)
    cluster.slow.add("B")
    cluster.deliver()
    log = cluster["B"].log
    assert (cluster["B"].role, log.commit) == ("leader", log.last_index)
    assert not cluster["B"].serves
    cluster.persist("B")
    assert cluster["B"].serves


def test_without_a_state_machine_the_log_begins_with_no_entry_in_memory() -> None:
    log = LogView(LogStart(first_index=11, previous_term=1, terms=[(11, 2)], last_index=20, applied=10))
    assert (log.commit, log.durable, log.cached_from) == (10, 20, 21)
    assert log.from_index(15) is None
    assert log.take_committed(0) == []
    log.commit = 20
    assert log.take_committed(0) == [], "they are in the journal"
    log.merge(20, [entry(21, 2)])
    log.saved(log.take_unsaved())
    log.commit = 21
    assert [e.index for e in log.take_committed(0)] == [21]


def test_entries_that_were_never_cached_can_be_replaced() -> None:
    log = LogView(LogStart(first_index=11, previous_term=1, terms=[(11, 2)], last_index=20, applied=10))
    log.merge(20, [entry(21, 2), entry(22, 2)])
    log.merge(17, [entry(18, 3), entry(19, 3)])
    assert (log.last_index, log.last_term, log.durable) == (19, 3, 17)
    assert [e.index for e in log.take_unsaved()] == [18, 19]
    log.saved([entry(19, 3)])
    log.commit = 19
    assert [e.index for e in log.take_committed(0)] == [18, 19]
