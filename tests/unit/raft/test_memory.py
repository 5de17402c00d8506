"""Tests for how Raft caches log entries in memory, fetches old ones from the journal, and compacts its log."""

from __future__ import annotations

from shoal.raft.entries import CACHE_BYTES
from shoal.raft.messages import Append, Appended, Behind
from tests.support.raft.cluster import Cluster, configuration, led_by_a, log_of


def led_from_the_journal() -> Cluster:
    """Returns a cluster in which follower B lacks entries that leader A must read from disk.

    The test has to complete those disk reads itself.
    """
    cluster = Cluster(logs={"A": [1] * 30, "B": [1] * 3, "C": [1] * 30})
    cluster.crash("A")
    cluster.boards["A"].applied = 31
    cluster.start("A")
    cluster.manual_fetch = True
    cluster.elect("A")
    return cluster


def test_entries_that_left_memory_come_from_the_journal() -> None:
    """The Raft core asks the driver to fetch old entries from the journal when a follower needs them."""
    cluster = led_from_the_journal()
    assert cluster.boards["A"].fetches == [("B", 5)]
    cluster.propose("A")
    assert cluster.boards["A"].fetches == [("B", 5)], "only one fetch is in flight"
    cluster.fetch("A", 10)
    cluster.deliver()
    assert cluster["B"].log.last_index == 14
    cluster.manual_fetch = False
    cluster.fetch("A", 10)
    cluster.run(1_000)
    assert cluster["B"].log.commit == cluster["A"].log.commit == 33


def test_heartbeats_do_not_repeat_a_slow_fetch() -> None:
    """Repeated reads would queue up on the journal's thread, and make each batch slower than the one before."""
    cluster = led_from_the_journal()
    for index in (5, 15, 25):
        cluster.run(10_000)
        assert cluster.boards["A"].fetches == [("B", index)]
        cluster.fetch("A", 10)
    cluster.run(1_000)
    assert cluster["B"].log.commit == cluster["A"].log.commit == 32


def test_a_heartbeat_that_overtakes_fetched_entries_does_not_repeat_them() -> None:
    cluster = led_from_the_journal()
    cluster.run(1_000)
    cluster.fetch("A", 10)
    cluster.work("A")
    incarnation = cluster["A"].configuration.find("B").incarnation
    cluster["A"].step("B", Appended(cluster["A"].term, 4, 0, 0, 0, 0, 0, incarnation), cluster.now_ms)
    cluster.work("A")
    assert cluster.boards["A"].fetches == []
    cluster.deliver()
    assert cluster.boards["A"].fetches == [("B", 15)]


def test_a_probed_member_is_not_asked_about_an_entry_that_the_journal_has_dropped_meanwhile() -> None:
    """The leader no longer knows that entry's term, and the member would take a wrong one for a fork."""
    cluster = Cluster(logs={name: [1] * 20 for name in "ABC"})
    cluster.due("A")
    cluster.deliver(rounds=4)
    cluster.take(Append, to="B")  # The probe has the entry 22, and is slow.
    cluster.cut("B")
    for _ in range(3):
        cluster.propose("A")
    cluster.deliver()
    cluster.compact("A", 24)
    incarnation = cluster["A"].configuration.find("B").incarnation
    cluster.cuts.clear()
    cluster.inject("A", "B", Appended(cluster["A"].term, 21, 0, 0, 0, 0, 0, incarnation))
    assert cluster.waiting(Append, to="B") == []
    cluster.due("A")
    assert cluster.waiting(Behind, to="B")


def test_entries_fetched_for_another_index_or_another_log_are_not_sent() -> None:
    """A fetch is asynchronous, so the member's progress or the log may have changed when it completes."""
    cluster = led_from_the_journal()
    cluster["A"].fetched("B", cluster.boards["A"].journal.from_index(9), cluster.now_ms)
    foreign = log_of(configuration("ABC"), [1] * 3 + [7] * 5)[4:]
    cluster["A"].fetched("B", foreign, cluster.now_ms)
    cluster["A"].fetched("X", foreign, cluster.now_ms)
    cluster.work("A")
    assert cluster.waiting(Append, to="B") == []


def test_a_member_is_behind_when_the_journal_no_longer_has_its_entries() -> None:
    """The leader tells a follower that it is `Behind`, instead of forever trying to fetch the deleted entries."""
    cluster = led_from_the_journal()
    cluster["A"].fetched("B", [], cluster.now_ms)
    cluster.boards["A"].fetches.clear()
    cluster.work("A")
    assert cluster.boards["A"].fetches == []
    cluster.due("A")
    assert len(cluster.waiting(Behind, to="B")) == 1


def test_entries_that_every_member_holds_are_evicted_from_memory() -> None:
    """Boards have little memory, so entries are evicted as soon as no member needs them."""
    cluster = led_by_a("A", members=configuration("A"))
    for _ in range(20):
        cluster.propose("A", b"x" * 100)
    log = cluster["A"].log
    assert log.cached_from == log.last_index + 1


def test_the_cache_of_entries_that_a_member_lacks_is_bounded() -> None:
    """Entries that do not fit in the cache are fetched from the journal when the member returns."""
    cluster = led_by_a("ABC")
    cluster.crash("C")
    for _ in range(20):
        cluster.propose("A", b"x" * 1_000_000)
        cluster.deliver()
    log = cluster["A"].log
    held = log.last_index - log.cached_from + 1
    assert 1 <= held <= CACHE_BYTES // 1_000_000
    assert log.term_at(3) == 2
    assert log.from_index(3) is None


def test_a_witness_learns_the_index_that_all_full_members_hold() -> None:
    """A witness may discard the entries that every non-witness member holds, however far witnesses lag."""
    cluster = led_by_a("ABW", members=configuration("AB", witnesses="W"))
    cluster.cut("W")
    index = cluster.propose("A")
    cluster.deliver()
    assert cluster["A"].replicated == index
    cluster.cut("B")
    cluster.propose("A")
    cluster.deliver()
    assert cluster["A"].replicated == index
    cluster.heal()
    cluster.due("A")
    cluster.deliver(Append, to="W")
    assert cluster["W"].replicated == index
