"""Tests each rule of ReadIndex (Raft thesis, 6.4), by which a read sees every write acknowledged before it."""

from __future__ import annotations

from shoal.raft.messages import Append, Appended, AskRead, AskVote, Behind, ReadAt, ReadState
from tests.support.raft.cluster import Cluster, configuration, incarnation, led_by_a


def test_a_read_is_served_when_a_quorum_confirms_the_leader() -> None:
    """Raft thesis 6.4, steps 2 and 3: the leader notes its commit index, then confirms its leadership by heartbeats."""
    cluster = led_by_a("ABCDE")
    index = cluster["A"].log.commit
    cluster.read("A", 7)
    cluster.deliver(Append, rounds=1)
    for count, sent in enumerate(cluster.take(Appended), 1):
        assert (cluster.boards["A"].reads != []) is (count > 2)
        cluster.step(sent)
    assert cluster.boards["A"].reads == [ReadState(7, index)]


def test_an_earlier_acknowledgement_confirms_no_read() -> None:
    """Only heartbeats sent after a read began can confirm leadership for that read (Raft thesis 6.4)."""
    cluster = led_by_a()
    cluster.due("A")
    cluster.deliver(Append, rounds=1)
    old = cluster.take(Appended)
    cluster.read("A")
    for sent in old * 2:
        cluster.step(sent)
    assert cluster.boards["A"].reads == []


def test_reads_share_a_round_and_one_that_comes_later_waits_for_the_next() -> None:
    """Raft thesis 6.4: one round of heartbeats confirms a batch of reads. A later read waits for the next round."""
    cluster = led_by_a()
    cluster.read("A", 1)
    assert len(cluster.waiting(Append)) == 2
    for read_id in (2, 3, 4):
        cluster.read("A", read_id)
    assert len(cluster.waiting(Append)) == 2
    index = cluster.propose("A")
    first = cluster.take(Append, to="B")[0]
    cluster.step(first)
    cluster.deliver(Appended, "B")
    assert [read.read_id for read in cluster.boards["A"].reads] == [1]
    cluster.deliver()
    assert cluster["A"].log.commit == index
    assert [read.read_id for read in cluster.boards["A"].reads] == [1, 2, 3, 4]


def test_a_read_after_a_commit_sees_it() -> None:
    """A new read must get the current commit index, and not the index that an earlier read was given."""
    cluster = led_by_a()
    cluster.read("A", 1)
    index = cluster.propose("A")
    cluster.deliver()
    cluster.read("A", 2)
    cluster.deliver()
    assert cluster.boards["A"].reads == [ReadState(1, index - 1), ReadState(2, index)]


def test_a_follower_asks_the_leader() -> None:
    """Thesis 6.4, last paragraphs: the follower serves the read at an index that the leader provides."""
    cluster = led_by_a()
    index = cluster.propose("A")
    cluster.deliver()
    cluster.read("B", 7)
    assert len(cluster.waiting(AskRead, "B", "A")) == 1
    assert cluster["B"].log.commit < index
    cluster.deliver()
    assert cluster.boards["B"].reads == [ReadState(7, index)]
    assert cluster["B"].log.commit == index, "the response also advances the commit index"


def test_a_read_response_commits_only_entries_known_to_match() -> None:
    """A follower must not commit entries that may differ from the leader's (Raft paper, figure 2, AppendEntries 5)."""
    cluster = led_by_a()
    cluster.read("B", 1)
    [asked] = cluster.waiting(AskRead)
    cluster.take()
    index = cluster.propose("A")
    cluster.take()
    cluster.inject("B", "A", ReadAt(2, asked.read_id, index))
    assert cluster.boards["B"].reads == [ReadState(1, index)]
    assert cluster["B"].log.commit == index - 1


def test_a_read_response_commits_no_entries_matched_with_an_old_leader() -> None:
    """Follower B has entries from the old leader A. It must not commit them on a ReadIndex response from C.

    The new leader C may lack those entries (Raft paper, 5.3).
    """
    cluster = Cluster(logs={"A": [2], "B": [2, 2, 2], "C": [2]}, terms=dict.fromkeys("ABC", 2))
    cluster.inject("B", "A", Append(2, 4, 2, [], 1, 0, 1_000))
    cluster.inject("B", "C", AskVote(3, 9, 9, incarnation("B"), transfer=True))
    cluster.inject("B", "C", Behind(3, 3, 0, 1_000, 2))
    cluster.read("B", 1)
    [asked] = cluster.waiting(AskRead)
    cluster.inject("B", "C", ReadAt(3, asked.read_id, 4))
    assert cluster.boards["B"].reads == [ReadState(1, 4)]
    assert cluster["B"].log.commit < 3


def test_the_round_that_a_follower_caused_brings_it_the_commit_index() -> None:
    """A follower needs the commit index to serve a read. It must get that index without waiting for a heartbeat."""
    cluster = led_by_a("ABCDE")
    index = cluster.propose("A")
    cluster.deliver()
    cluster.read("B", 7)
    cluster.deliver()
    assert cluster.boards["B"].reads == [ReadState(7, index)]
    assert cluster["B"].log.commit == index


def test_a_read_request_confirms_the_leader_if_both_form_a_quorum() -> None:
    """The leader and the requesting follower form a quorum, and neither has voted in a later term.

    No newer leader can then exist, so no heartbeat round is needed. See docs/design/raft.md.
    """
    cluster = led_by_a()
    cluster.cut("C")
    index = cluster["A"].log.commit
    cluster.read("B", 7)
    cluster.deliver(AskRead)
    assert cluster.waiting(ReadAt) == [ReadAt(2, cluster.waiting(ReadAt)[0].read_id, index)]
    assert cluster.waiting(Append) == []
    cluster.deliver()
    assert cluster.boards["B"].reads == [ReadState(7, index)]


def test_a_read_request_does_not_confirm_the_leader_of_a_larger_cluster() -> None:
    """The leader and the requesting follower are only two of five. The other three may have a new leader."""
    cluster = led_by_a("ABCDE")
    cluster.cut("C", "D", "E")
    cluster.read("B", 7)
    cluster.deliver()
    assert cluster.boards["B"].reads == []


def test_a_read_request_from_a_learner_confirms_nothing() -> None:
    """Raft thesis 4.2.1: a learner has no vote, so hearing from it does not prove that this node still leads."""
    cluster = led_by_a("ABCD", members=configuration("ABC", "D"))
    cluster.cut("B", "C")
    cluster.read("D", 7)
    cluster.deliver()
    assert cluster.boards["D"].reads == []


def test_a_read_request_from_a_wiped_member_confirms_nothing() -> None:
    """A member whose data was erased may have forgotten a later term, so it cannot confirm A's leadership."""
    cluster = led_by_a()
    for generation, responds in ((2, False), (1, True)):
        cluster.inject("A", "B", AskRead(2, 5, confirmed=True, incarnation=incarnation("B", generation)))
        assert (cluster.waiting(ReadAt) != []) is responds


def test_a_leader_being_removed_does_not_count_itself_for_a_read_request() -> None:
    """Thesis 4.2.2: while its removal is pending, a leader needs a quorum of the other members."""
    cluster = led_by_a()
    cluster.change("A", configuration("BC"))
    cluster.take()
    cluster.inject("A", "B", AskRead(2, 5, confirmed=True, incarnation=incarnation("B")))
    assert cluster.waiting(ReadAt) == []


def test_a_new_leader_serves_no_follower_read_before_its_first_commit() -> None:
    """Raft thesis 6.4, step 1: a new leader knows the commit index only once it commits an entry of its own term."""
    cluster = led_by_a()
    cluster.crash("A")
    cluster.due("B")
    cluster.deliver(rounds=4)
    assert (cluster["B"].role, cluster["B"].serves) == ("leader", False)
    cluster.inject("B", "C", AskRead(3, 5, confirmed=True, incarnation=incarnation("C")))
    assert cluster.waiting(ReadAt) == []
    cluster.deliver()
    assert cluster["B"].serves


def test_a_leader_cut_off_serves_no_read() -> None:
    """Another member may be the leader by now (Raft thesis, 6.4).

    When the isolated leader A steps down, its pending read fails with the index -1.
    """
    cluster = led_by_a()
    cluster.cut("A")
    cluster.read("A", 7)
    cluster.run(900)
    assert cluster.boards["A"].reads == []
    cluster.run(1_200)
    assert cluster.boards["A"].reads == [ReadState(7, -1)]
    cluster.read("A", 8)
    assert cluster.boards["A"].reads[-1] == ReadState(8, -1)


def test_a_new_leader_serves_no_read_before_an_entry_of_its_term_is_committed() -> None:
    """A new leader learns the commit index only by committing an entry of its own term (Raft thesis, 6.4, step 1)."""
    cluster = led_by_a()
    index = cluster.propose("A")
    cluster.deliver()  # A has committed the entry, but B and C do not know that yet.
    cluster.crash("A")
    cluster.due("B")
    cluster.deliver(rounds=4)
    assert cluster["B"].role == "leader"
    assert cluster["B"].log.commit == index - 1
    cluster.read("B", 1)
    cluster.read("B", 2, confirmed=False)
    for _ in range(3):
        cluster.inject("B", "C", Appended(3, 0, 9, 1_000, incarnation=incarnation("C")))
    assert cluster.boards["B"].reads == []
    cluster.deliver()
    assert {read.index for read in cluster.boards["B"].reads} == {index + 1}
    assert len(cluster.boards["B"].reads) == 2


def test_learners_confirm_nothing() -> None:
    """Thesis 4.2.1 and 6.4: only voters count towards the quorum."""
    cluster = led_by_a("ABCDE", members=configuration("ABC", "DE"))
    cluster.cut("B", "C")
    cluster.read("A")
    cluster.deliver()
    assert cluster.boards["A"].reads == []


def test_a_read_that_trusts_the_leader_needs_no_round() -> None:
    """A read with consistency `leader` needs no heartbeat round, even if a follower forwards it."""
    cluster = led_by_a()
    cluster.cut("C")
    cluster.read("A", 1, confirmed=False)
    assert cluster.wire == []
    cluster.read("B", 2, confirmed=False)
    cluster.deliver()
    index = cluster["A"].log.commit
    assert (cluster.boards["A"].reads, cluster.boards["B"].reads) == (
        [ReadState(1, index)],
        [ReadState(2, index)],
    )


def test_a_follower_refuses_a_read_request() -> None:
    """The request comes from a node that wrongly believes this follower to be the leader."""
    cluster = led_by_a()
    cluster.inject("B", "C", AskRead(2, 5, confirmed=True))
    assert cluster.waiting(ReadAt) == [ReadAt(2, 5, -1)]


def test_a_read_request_of_an_old_term_gets_a_response() -> None:
    """Paper 5.1: a request with an old term needs a response, or its sender would wait indefinitely."""
    cluster = Cluster(terms={"A": 5})
    cluster.inject("A", "B", AskRead(4, 5, confirmed=True))
    assert cluster.waiting(ReadAt) == [ReadAt(5, 5, -1)]


def test_reads_fail_when_leadership_changes() -> None:
    """A pending read fails when the term changes, even if the same node is the leader again.

    The leader forgets its pending read requests when its term ends.
    """
    cluster = led_by_a()
    cluster.read("B", 1)
    cluster.read("C", 2)
    cluster.take()
    cluster.inject("B", "C", Append(3, 1, 1, [], 1, 0, 1_000))
    assert cluster.boards["B"].reads == [ReadState(1, -1)]
    cluster.inject("C", "A", Append(4, 1, 1, [], 1, 0, 1_000))
    assert cluster.boards["C"].reads == [ReadState(2, -1)]


def test_reads_fail_at_once_when_the_leader_steps_down() -> None:
    """Pending reads fail as soon as the driver calls `step_down`, for example after a disk failure."""
    cluster = led_by_a()
    cluster.read("A", 1)
    cluster["A"].step_down()
    cluster.work("A")
    assert cluster.boards["A"].reads == [ReadState(1, -1)]


def test_a_read_whose_request_is_lost_times_out() -> None:
    """A message may be lost silently. The read fails so that the caller can retry."""
    cluster = led_by_a()
    cluster.read("B", 1)
    cluster.take()
    cluster.run(cluster["B"].timeout_ms - 300)
    assert cluster.boards["B"].reads == []
    cluster.run(600)
    assert cluster.boards["B"].reads == [ReadState(1, -1)]


def test_a_learner_whose_leader_is_gone_fails_its_reads_too() -> None:
    """A learner never starts an election, which is what fails the pending reads of a voter."""
    cluster = led_by_a("ABC", members=configuration("AB", "C"))
    cluster.crash("A")
    cluster.crash("B")
    cluster.read("C", 1)
    cluster.due("C")
    assert cluster.boards["C"].reads == [ReadState(1, -1)]
    assert cluster["C"].leader is None


def test_a_response_to_a_request_from_before_a_restart_is_ignored() -> None:
    """A restarted node reuses read ids, so a late response may match one of its new reads.

    The node must ignore that response, because the commit index in it is outdated.
    """
    cluster = led_by_a()
    cluster.read("B", 1)
    cluster.deliver(AskRead)
    late = cluster.take(ReadAt)
    assert late
    cluster.take()
    cluster.restart("B")
    index = cluster.propose("A")
    cluster.due("A")
    cluster.deliver()
    cluster.read("B", 1)
    cluster.step(late[0])
    assert cluster.boards["B"].reads == []
    cluster.deliver()
    assert cluster.boards["B"].reads == [ReadState(1, index)]


def test_a_response_counts_once_and_only_from_the_leader_that_was_asked() -> None:
    """A follower ignores a duplicate read index response, and a response from a node that it did not ask."""
    cluster = led_by_a()
    cluster.read("B", 1)
    [asked] = cluster.waiting(AskRead)
    cluster.inject("B", "C", ReadAt(2, asked.read_id, 99))
    assert cluster.boards["B"].reads == []
    for _ in range(2):
        cluster.inject("B", "A", ReadAt(2, asked.read_id, 2))
    assert cluster.boards["B"].reads == [ReadState(1, 2)]


def test_a_round_completes_when_a_smaller_configuration_has_a_quorum() -> None:
    """Reads, like writes, need a quorum of the latest configuration only (Raft thesis 4.1)."""
    cluster = led_by_a("AB")
    cluster.cut("B")
    cluster.read("A", 1)
    cluster.change("A", configuration("A"))
    assert cluster.boards["A"].reads == [ReadState(1, 2)]
    cluster.read("A", 2)
    assert cluster.boards["A"].reads[-1] == ReadState(2, 3)


def test_a_sole_voter_confirms_its_own_reads() -> None:
    """A quorum of one."""
    cluster = led_by_a("A", members=configuration("A"))
    cluster.read("A", 1)
    assert cluster.boards["A"].reads == [ReadState(1, 2)]
