"""Disks go back in time. Each test covers one rule that keeps members from overwriting or mixing committed entries."""

from __future__ import annotations

from copy import deepcopy
from itertools import product
from random import Random
from types import SimpleNamespace

import pytest

from shoal.consensus.log_io import read_start
from shoal.raft.entries import LogStart, LogView
from shoal.raft.entry_ids import TERM_IDS, are_incompatible, next_term, term_between
from shoal.raft.errors import Forked
from shoal.raft.history import after_fork, began_with_fork, history_id, mark_of, with_new_history
from shoal.raft.log import HardState, Kind
from shoal.raft.membership import after_change, is_retired
from shoal.raft.messages import NORMAL, Append, Appended, AskVote, Behind, Entry, ReadAt, Vote
from shoal.raft.node import RaftNode
from shoal.raft.state import Own
from tests.support.raft.cluster import Cluster, Journal, configuration, incarnation, led_by_a, log_of


def committed(*terms):
    """Returns a cluster whose member B has committed entries of these terms, from index 2 on."""
    cluster = Cluster(logs={"B": terms})
    last = len(terms) + 1
    cluster.inject("B", "A", Append(terms[-1], last, terms[-1], [], last, 0, 1_000))
    assert cluster["B"].log.commit == last
    cluster.take()
    return cluster


def sent(term, prev, *entries):
    return Append(term, *prev, [Entry(index, of, NORMAL) for index, of in entries], 9, 0, 1_000)


def test_two_copies_of_a_disk_campaign_in_different_terms():
    def term_of_a_copy(random_bytes):
        journal = Journal(log_of(configuration("A"), [7]), HardState(7))
        own, choose = Own("A", incarnation("A")), lambda term: next_term(term, random_bytes)
        node = RaftNode(
            own, journal.start(1), journal.hard_state, random=Random(1), now_ms=0, next_term=choose
        )
        node.handle_deadline(0)
        return node.term

    assert [term_of_a_copy(each) for each in (b"\0\0", b"\0\5", b"\xff\xff")] == [
        TERM_IDS,
        TERM_IDS + 5,
        2 * TERM_IDS - 1,
    ]


def test_the_upper_part_of_a_term_counts_elections():
    random, term = Random(1), 0
    for count in range(1, 200):
        term = next_term(term, random.randbytes(2))
        assert term // TERM_IDS == count


def test_marks_exclude_each_other_exactly_if_no_log_has_both():
    logs = [log for log in product(range(3), repeat=3) if list(log) == sorted(log)]
    marks = list(product(range(3), repeat=2))
    for one, other in product(marks, marks):
        is_possible = any(log[one[0]] == one[1] and log[other[0]] == other[1] for log in logs)
        assert are_incompatible(one, other) is not is_possible, (one, other)


def test_bounds_give_the_terms_that_they_enclose_and_no_others():
    marks = [(3, 1), (4, 5), (6, 5), (9, 8)]
    assert [term_between(marks, at) for at in range(2, 11)] == [None, 1, 5, 5, 5, None, None, 8, None]


@pytest.mark.parametrize("replaced", [[(9, 5)], [(7, 5)], [(6, 4), (8, 5)]])
def test_entries_that_were_replaced_before_the_first_segment_give_no_bound(replaced):
    """The segment's header has the term 3 of the replaced entry 9, which was never committed."""
    log = LogView(LogStart(10, 3, [*replaced, (12, 6)], last_index=12, applied=12))
    assert log.term_bounds() == [(11, 5), (12, 6)]
    assert [log.term_at(index) for index in range(8, 13)] == [None, 5, 5, 5, 6]


def test_only_committed_entries_prove_a_fork():
    journal = Journal(log_of(configuration("ABC"), [2, 2, 5, 5, 6]))
    log = LogView(journal.start(4))
    assert log.term_bounds() == [(0, 0), (1, 1), (1, 1), (2, 2), (3, 2), (4, 5)]
    assert [term for term in range(1, 9) if not log.contradicts(3, term)] == [2]
    assert [term for term in range(1, 9) if not log.contradicts(6, term)] == [5, 6, 7, 8]
    log.dropped(5)
    assert [term for term in range(1, 9) if not log.contradicts(2, term)] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    "message",
    [
        sent(9, (3, 9)),
        sent(9, (2, 2), (3, 9)),
        sent(9, (2, 2), (3, 2), (4, 3), (5, 9)),
        sent(9, (8, 3)),
        Behind(9, 4, 0, 1_000, 3),
        ReadAt(9, 1, 3),
    ],
    ids=("heartbeat", "entries", "entries beyond", "older term", "behind", "read index"),
)
def test_a_leader_of_another_history_gets_no_response(message):
    cluster = committed(2, 2, 4)
    with pytest.raises(Forked):
        cluster.inject("B", "C", message)
    cluster.work("B")
    assert (cluster.terms("B"), cluster["B"].leader, cluster.waiting()) == ([1, 2, 2, 4], None, [])


def test_a_follower_acknowledges_only_what_it_has_compared():
    cluster = committed(2, 2, 4)
    cluster.inject("B", "C", sent(9, (2, 2)))
    assert [each.matched for each in cluster.waiting(Appended)] == [2]


def test_the_side_without_a_quorum_commits_its_commands_but_no_configuration():
    cluster = led_by_a()
    cluster.cut("A")
    last = cluster.propose("A")
    cluster["A"].commit_tail()
    assert cluster["A"].log.commit == last
    last = cluster.propose("A")
    cluster.change("A", configuration("ABC", learners="D"))
    cluster["A"].commit_tail()
    assert cluster["A"].log.commit == last


def test_a_follower_that_went_back_gets_its_entries_again():
    cluster = led_by_a()
    image, applied = deepcopy(cluster.boards["B"].journal), cluster.boards["B"].applied
    for _ in range(5):
        cluster.propose("A")
        cluster.deliver()
    cluster.crash("B")
    cluster.boards["B"].journal, cluster.boards["B"].applied = image, applied
    cluster.start("B")
    cluster.run(1_500)
    assert cluster["A"].role == "leader"
    assert cluster["B"].log.commit == cluster["A"].log.last_index


def test_a_leader_steps_down_although_its_stale_followers_keep_connecting():
    cluster = led_by_a()
    cluster.cut("A")
    for _ in range(8):
        cluster["A"].has_forgotten("B", cluster.now_ms)
        cluster.run(400)
    assert cluster["A"].role != "leader"


def test_a_member_does_not_campaign_while_a_longer_log_is_known():
    cluster = Cluster(logs={"B": [1]})
    cluster["B"].require_log(1, 3)
    cluster.due("B")
    assert cluster.waiting(AskVote) == []
    cluster["B"].require_log(1, 2)
    cluster.due("B")
    assert cluster.waiting(AskVote)


def test_a_member_supports_no_candidate_while_a_longer_log_is_known():
    cluster = Cluster()
    cluster["B"].require_log(1, 3)
    for pre, last_index in product((True, False), (2, 3)):
        cluster.inject("B", "A", AskVote(2, last_index, 1, incarnation("B"), pre))
    assert [each.granted for each in cluster.waiting(Vote)] == [False, True, False, True]


@pytest.mark.parametrize("applied", [0, None], ids=("full member", "witness"))
@pytest.mark.parametrize(
    ("kinds", "proven"),
    [("cn", 0), ("cnx", 2), ("cnxxx", 4), ("cnxc", 2), ("cnxcx", 3), ("cnxxn", 3), ("cnxnx", 4)],
)
def test_each_command_in_a_journal_proves_that_the_one_before_is_committed(kinds, proven, applied):
    names = {"c": Kind.CONFIGURATION, "n": Kind.NO_OP, "x": Kind.NORMAL}
    records = [SimpleNamespace(index=at, term=1, kind=names[k], payload=b"") for at, k in enumerate(kinds, 1)]
    journal = SimpleNamespace(
        first_index=1, last_index=len(kinds), previous_term=0, terms=[(1, 1)], configurations=()
    )
    journal.read = lambda after: records[after:]
    assert LogView(read_start(journal, applied)).commit == proven


@pytest.mark.parametrize("is_of_first_release", [False, True])
def test_a_fork_begins_a_history_that_keeps_the_members_and_lists_the_other_side(is_of_first_release):
    random, before = Random(1), configuration("ABC")
    before = before if is_of_first_release else with_new_history(before, b"mark")
    once = after_change(before, after_fork(before, [incarnation("C")], random.randbytes))
    twice = after_change(once, after_fork(once, [], random.randbytes))
    assert len({history_id(each, "reef", 0) for each in (before, once, twice)}) == 3
    assert mark_of(before) in {b"", mark_of(twice)}
    assert [is_retired(twice, incarnation(name)) for name in "ABC"] == [False, False, True]
    recovered = with_new_history(twice, b"next")
    assert [*map(began_with_fork, (before, once, twice, recovered))] == [False, True, True, False]
