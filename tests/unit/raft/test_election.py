"""Tests for Raft elections, including pre-votes. Each test covers one rule, and cites the paper or thesis."""

from __future__ import annotations

from collections import defaultdict
from functools import partial

import pytest

from shoal.raft.errors import ProtocolViolation
from shoal.raft.log import Configuration
from shoal.raft.messages import Append, Appended, AskVote, TimeoutNow, Vote
from tests.support.raft.cluster import Cluster, configuration, incarnation, led_by_a, member


def vote_request(to: str, term: int, index: int = 9, log_term: int = 9, **more: bool) -> AskVote:
    """Returns a vote request. By default, the candidate's log is ahead of every other log."""
    return AskVote(term, index, log_term, incarnation(to), **more)


def votes_from(cluster: Cluster, sender: str) -> list[Vote]:
    return [sent.message for sent in cluster.take(Vote, sender)]


def test_a_partitioned_node_keeps_its_term_and_rejoins_without_disruption() -> None:
    """Pre-vote (thesis 9.6)."""
    cluster = led_by_a()
    cluster.cut("C")
    cluster.run(20_000)
    assert (cluster["C"].role, cluster["C"].term) == ("pre-candidate", cluster["A"].term)
    cluster.heal()
    cluster.run(5_000)
    assert [cluster[name].leader for name in "ABC"] == ["A"] * 3
    assert cluster["A"].term == 2


def test_a_pre_vote_promises_nothing() -> None:
    """Raft thesis 9.6: a pre-vote changes neither the voter's term nor its vote, so it may grant several."""
    cluster = Cluster()
    for candidate in "BC":
        cluster.inject("A", candidate, vote_request("A", 2, pre=True))
    assert votes_from(cluster, "A") == [Vote(2, granted=True, pre=True)] * 2
    assert cluster["A"].term == 1
    assert cluster.boards["A"].journal.hard_state.voted_for == ""


def test_a_pre_vote_for_a_term_that_is_not_new_is_refused() -> None:
    """A pre-vote is refused if a real vote in the same term would be refused (Raft thesis 9.6)."""
    cluster = Cluster(terms={"A": 5})
    cluster.inject("A", "B", vote_request("A", 5, pre=True))
    assert votes_from(cluster, "A") == [Vote(5, granted=False, pre=True)]


def test_a_member_with_an_active_leader_ignores_a_candidates_term() -> None:
    """Leader stickiness (thesis 4.2.3): removed members must not disrupt the cluster."""
    cluster = led_by_a()
    cluster.wait(500)
    for voter in "AB":  # Both the leader A and the follower B ignore the candidate.
        cluster.inject(voter, "C", vote_request(voter, 7))
        assert votes_from(cluster, voter) == []
        cluster.inject(voter, "C", vote_request(voter, 7, pre=True))
        assert votes_from(cluster, voter) == [Vote(2, granted=False, pre=True)]
        assert cluster[voter].term == 2


def test_a_member_votes_after_a_timeout_without_a_leader() -> None:
    """Thesis 4.2.3: a member grants votes again once it has had no heartbeat for the minimum election timeout."""
    cluster = led_by_a()
    cluster.wait(cluster["B"].timeout_ms)
    cluster.inject("B", "C", vote_request("B", 7))
    assert votes_from(cluster, "B") == [Vote(7, granted=True)]


def test_a_leader_without_a_quorum_steps_down() -> None:
    """Check quorum (thesis 6.2)."""
    cluster = led_by_a("ABCDE")
    cluster.cut("A", "B")
    cluster.run(2 * cluster["A"].timeout_ms + 1)
    assert cluster["A"].role != "leader"


def test_a_leader_with_a_quorum_remains_the_leader() -> None:
    """Check quorum (thesis 6.2): a majority that includes the leader is enough."""
    cluster = led_by_a("ABCDE")
    cluster.cut("D", "E")
    cluster.run(5 * cluster["A"].timeout_ms)
    assert cluster["A"].role == "leader"


@pytest.mark.parametrize("pre", [True, False])
def test_a_vote_counts_once_for_each_member(pre: bool) -> None:
    """Raft paper 5.2: a candidate needs votes from a majority of servers, so duplicate votes must not count."""
    cluster = Cluster("ABCDE")
    cluster.due("A")
    if not pre:
        cluster.deliver(AskVote, "A", rounds=1)
        cluster.deliver(Vote, to="A", rounds=1)
    cluster.wire.clear()
    role = cluster["A"].role
    assert role == ("pre-candidate" if pre else "candidate")
    for _ in range(4):
        cluster.inject("A", "B", Vote(2, granted=True, pre=pre))
    assert cluster["A"].role == role
    cluster.inject("A", "C", Vote(2, granted=True, pre=pre))
    assert cluster["A"].role == ("candidate" if pre else "leader")


def test_votes_that_do_not_count() -> None:
    """Raft paper 5.2: a candidate ignores refusals, pre-votes, votes of other terms and votes of non-voters."""
    cluster = Cluster("ABCD", configuration("ABC", "D"))
    cluster.due("A")
    cluster.inject("A", "B", Vote(3, granted=True, pre=True))
    cluster.inject("A", "B", Vote(2, granted=False, pre=True))
    cluster.inject("A", "B", Vote(2, granted=True))
    assert cluster["A"].role == "follower"  # A stays a follower, but adopts term 2 from the last vote.
    cluster.due("A")
    cluster.inject("A", "B", Vote(3, granted=True, pre=True))
    assert (cluster["A"].role, cluster["A"].term) == ("candidate", 3)
    for sender, vote in [
        ("B", Vote(3, granted=False)),
        ("B", Vote(2, granted=True)),
        ("B", Vote(3, granted=True, pre=True)),
        ("D", Vote(3, granted=True)),
        ("X", Vote(3, granted=True)),
    ]:
        cluster.inject("A", sender, vote)
        assert cluster["A"].role == "candidate", vote
    cluster.inject("A", "B", Vote(3, granted=True))
    assert cluster["A"].role == "leader"


@pytest.mark.parametrize(
    ("index", "term", "granted"),
    [(4, 3, True), (5, 3, True), (2, 4, True), (3, 3, False), (9, 2, False), (4, 2, False)],
)
@pytest.mark.parametrize("pre", [True, False])
def test_only_a_candidate_with_an_up_to_date_log_gets_a_vote(
    index: int, term: int, granted: bool, pre: bool
) -> None:
    """Paper 5.4.1: the log whose last entry has the higher term wins. With equal terms, the longer log wins."""
    cluster = Cluster(logs={"A": [1, 2, 3]})
    cluster.inject("A", "B", vote_request("A", 9, index, term, pre=pre))
    assert [vote.granted for vote in votes_from(cluster, "A")] == [granted]


def test_one_vote_in_a_term() -> None:
    """Paper 5.2: the first candidate gets the vote, and a repeated request gets the same response."""
    cluster = Cluster()
    cluster.inject("A", "B", vote_request("A", 2))
    cluster.inject("A", "C", vote_request("A", 2))
    cluster.inject("A", "B", vote_request("A", 2))
    assert [vote.granted for vote in votes_from(cluster, "A")] == [True, False, True]


def test_a_vote_is_sent_only_when_it_is_durable_and_survives_a_restart() -> None:
    """Raft paper, figure 2: a node must persist its vote before it responds to the candidate."""
    cluster = Cluster()
    cluster.slow.add("A")
    cluster.inject("A", "B", vote_request("A", 2))
    assert cluster.waiting(Vote) == []
    cluster.restart("A")  # The restart loses the unsaved vote, which is safe because it was never sent.
    cluster.inject("A", "C", vote_request("A", 2))
    cluster.persist("A")
    assert votes_from(cluster, "A") == [Vote(2, granted=True)]
    cluster.restart("A")
    cluster.inject("A", "B", vote_request("A", 2))
    assert votes_from(cluster, "A") == [Vote(2, granted=False)]


def test_a_vote_in_a_term_that_is_durable_is_written_too() -> None:
    """Paper, figure 2: a new vote is persisted even if the term has not changed."""
    cluster = Cluster()
    cluster.inject("A", "B", vote_request("A", 2, 0, 0))
    assert votes_from(cluster, "A") == [Vote(2, granted=False)]
    cluster.slow.add("A")
    cluster.inject("A", "C", vote_request("A", 2))
    assert cluster.waiting(Vote) == []
    cluster.persist("A")
    assert votes_from(cluster, "A") == [Vote(2, granted=True)]
    cluster.restart("A")
    cluster.inject("A", "B", vote_request("A", 2))
    assert votes_from(cluster, "A") == [Vote(2, granted=False)]


def test_a_leader_that_steps_down_remembers_its_vote() -> None:
    """Paper 5.2: the leader voted for itself. A second vote could elect a second leader in the same term."""
    cluster = led_by_a()
    cluster["A"].step_down()
    cluster.inject("A", "C", vote_request("A", 2))
    assert votes_from(cluster, "A") == [Vote(2, granted=False)]


def test_a_term_is_sent_only_when_it_is_durable() -> None:
    """Raft paper, figure 2: a node must persist a new term before it sends that term in an acknowledgement."""
    cluster = Cluster()
    cluster.slow.add("B")
    cluster.inject("B", "A", Append(4, 1, 1, [], 1, 0, 1_000))
    assert cluster.waiting(Appended) == []
    cluster.persist("B")
    assert [ack.term for ack in cluster.waiting(Appended)] == [4]


def test_a_candidate_asks_for_votes_only_when_its_own_is_durable() -> None:
    """Otherwise a candidate could restart, forget its own vote, and vote again in that term (Raft figure 2)."""
    cluster = Cluster()
    cluster.slow.add("A")
    cluster.due("A")
    cluster.deliver()
    assert cluster["A"].role == "candidate"
    assert cluster.waiting(AskVote) == []
    cluster.persist("A")
    assert [(vote.term, vote.pre) for vote in cluster.waiting(AskVote)] == [(2, False)] * 2


def test_a_candidate_counts_its_own_vote_only_when_it_is_durable() -> None:
    """A vote must be on disk before it counts (Raft paper, figure 2), even if the candidate is the only voter."""
    cluster = Cluster()
    cluster.slow.add("A")
    cluster.due("A")
    cluster.deliver()
    cluster.inject("A", "B", Vote(2, granted=True))
    assert cluster["A"].role == "candidate"
    cluster.persist("A")
    assert cluster["A"].role == "leader"
    alone = Cluster("A")
    alone.slow.add("A")
    alone.due("A")
    assert alone["A"].role == "candidate"
    alone.persist("A")
    assert alone["A"].role == "leader"


def test_a_candidate_with_all_other_votes_waits_until_its_own_is_durable() -> None:
    """Raft paper, figure 2: a candidate must not lead until its term and its own vote are on disk."""
    cluster = Cluster()
    cluster.slow.add("A")
    cluster.due("A")
    cluster.deliver()
    for voter in "BC":
        cluster.inject("A", voter, Vote(2, granted=True))
    assert cluster["A"].role == "candidate"
    cluster.persist("A")
    assert cluster["A"].role == "leader"


def test_the_write_of_an_older_term_does_not_make_the_own_vote_durable() -> None:
    """Paper, figure 2: a candidate's vote for itself counts only once it is on disk for the current term."""
    cluster = Cluster()
    cluster.slow.add("A")
    cluster.inject("A", "B", vote_request("A", 2, 0, 0))
    cluster.inject("A", "B", TimeoutNow(2))
    assert (cluster["A"].role, cluster["A"].term) == ("candidate", 3)
    cluster.persist("A")
    cluster.inject("A", "B", Vote(3, granted=True))
    assert cluster["A"].role == "candidate"
    cluster.persist("A")
    assert cluster["A"].role == "leader"


def test_every_message_of_an_old_term_is_refused_with_the_new_one() -> None:
    """Paper 5.1: a sender with a stale term must learn the current term."""
    cluster = Cluster(terms={"A": 5})
    cluster.inject("A", "B", vote_request("A", 4))
    cluster.inject("A", "B", vote_request("A", 4, pre=True))
    assert votes_from(cluster, "A") == [Vote(5, granted=False), Vote(5, granted=False, pre=True)]
    cluster.inject("A", "B", Append(4, 1, 1, [], 1, 0, 1_000))
    assert [(ack.term, ack.matched) for ack in cluster.waiting(Appended)] == [(5, 0)]
    assert cluster["A"].leader is None


def test_a_leader_that_sees_a_higher_term_becomes_a_follower() -> None:
    """Paper 5.1."""
    cluster = led_by_a()
    cluster.inject("A", "B", Appended(9, 0, 0, 1_000))
    assert (cluster["A"].role, cluster["A"].term, cluster["A"].leader) == ("follower", 9, None)


def test_a_candidate_follows_the_leader_of_its_term() -> None:
    """Paper 5.2."""
    cluster = Cluster()
    cluster.due("A")
    cluster.deliver(Vote, to="A")
    cluster.deliver(AskVote, "A", rounds=1)
    cluster.deliver(Vote, to="A", rounds=1)
    assert cluster["A"].role == "candidate"
    cluster.inject("A", "B", Append(2, 1, 1, [], 1, 0, 1_000))
    assert (cluster["A"].role, cluster["A"].leader) == ("follower", "B")


def test_two_leaders_in_one_term_are_a_protocol_violation() -> None:
    """Both the leader and its followers check election safety (paper 5.2)."""
    cluster = led_by_a()
    for name in "AB":
        with pytest.raises(ProtocolViolation, match="both lead in term 2"):
            cluster.inject(name, "C", Append(2, 1, 1, [], 1, 0, 1_000))


def test_a_member_that_has_lost_data_neither_votes_nor_campaigns() -> None:
    """A member restored from an old copy may have lost entries that it acknowledged and votes that it granted."""
    cluster = Cluster()
    cluster["B"].abstains = True
    cluster.inject("B", "C", vote_request("B", 7))
    cluster.inject("B", "C", vote_request("B", 8, pre=True))
    assert [vote.granted for vote in votes_from(cluster, "B")] == [False, False]
    cluster.take()
    cluster.due("B")
    assert (cluster["B"].role, cluster.wire) == ("follower", [])


def test_a_new_incarnation_has_no_vote() -> None:
    """A member whose data directory was wiped neither votes nor campaigns."""
    cluster = led_by_a()
    cluster.start_empty("B", generation=2)
    cluster.inject("B", "C", vote_request("B", 7))
    cluster.inject("B", "C", vote_request("B", 8, pre=True))
    assert [vote.granted for vote in votes_from(cluster, "B")] == [False, False]
    cluster.take()
    cluster.inject("B", "A", Append(7, 0, 0, cluster.boards["A"].journal.entries, 1, 0, 1_000))
    assert cluster["B"].configuration.members
    cluster.take()
    cluster.due("B")
    assert (cluster["B"].role, cluster.wire) == ("follower", [])


def test_a_new_incarnation_confirms_nothing() -> None:
    """A member whose disk was wiped has forgotten its term and its log.

    Its acks must not count towards a quorum, or a deposed leader could still commit.
    """
    cluster = led_by_a()
    cluster.cut("C")
    cluster.start_empty("B", generation=2)
    index = cluster.propose("A")
    cluster.read("A")
    for _ in range(12):
        cluster.due("A")
        cluster.deliver()
    assert cluster["A"].log.commit < index
    assert [read.index for read in cluster.boards["A"].reads] in ([], [-1])
    assert cluster["A"].role != "leader"


def test_losing_the_connection_to_the_leader_starts_an_election_early() -> None:
    """Followers campaign before their election timeout. Losing the connection to another follower has no effect."""
    cluster = led_by_a()
    before_ms = cluster["B"].deadline_ms()
    cluster["B"].leader_lost("C", cluster.now_ms)
    assert (cluster["B"].deadline_ms(), cluster["B"].leader) == (before_ms, "A")
    cluster.crash("A")
    for name in "BC":
        cluster[name].leader_lost("A", cluster.now_ms)
    cluster.run(200)
    assert "leader" in (cluster["B"].role, cluster["C"].role)


def test_a_learner_does_not_campaign() -> None:
    """Thesis 4.2.1: a learner does not count towards a quorum, so it must not lead."""
    cluster = Cluster("ABC", configuration("AB", "C"))
    cluster.due("C")
    assert (cluster["C"].role, cluster.wire) == ("follower", [])


def test_election_timeouts_are_random_between_one_and_two_times_the_base() -> None:
    """Without random timeouts, split votes could repeat indefinitely (Raft paper, 5.2 and 9.3)."""
    cluster = Cluster("ABCDE")
    drawn = {cluster[name].deadline_ms() for name in "ABCDE"}
    assert len(drawn) == 5
    assert all(1_000 <= ms < 2_000 for ms in drawn)


def test_a_heartbeat_or_a_granted_vote_resets_the_election_timer() -> None:
    """Paper 5.2."""
    cluster = led_by_a()
    cluster.wait(500)
    cluster.due("A")
    cluster.deliver()
    assert cluster["B"].deadline_ms() >= cluster.now_ms + 1_000
    cluster.wait(1_000)
    cluster.inject("B", "C", vote_request("B", 3))
    assert cluster["B"].deadline_ms() >= cluster.now_ms + 1_000


def test_a_vote_granted_in_the_current_term_resets_the_election_timer() -> None:
    """Without the reset, the voter might start an election against its own candidate (Raft paper, 5.2)."""
    cluster = Cluster()
    cluster.inject("B", "A", vote_request("B", 3, 0, 0))
    cluster.wait(900)
    cluster.inject("B", "A", vote_request("B", 3, 0, 0))
    assert cluster["B"].deadline_ms() < cluster.now_ms + 1_000, "a refusal does not reset the timer"
    cluster.inject("B", "C", vote_request("B", 3))
    assert cluster["B"].deadline_ms() >= cluster.now_ms + 1_000


def test_a_sole_voter_leads_at_once() -> None:
    """A single node is a Raft group with one voter."""
    cluster = Cluster("AB", Configuration((member("A"), member("B", voter=False))))
    assert cluster["A"].deadline_ms() == 0
    cluster.elect("A")
    assert cluster["A"].serves


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("sync_ms", "delay_ms"), [(700, 10), (10, 400), (1_500, 400)])
def test_a_leader_is_elected_after_disks_or_links_became_slower_than_the_timeout(sync_ms, delay_ms, seed):
    cluster = led_by_a(seed=seed)
    for name in "ABC":
        cluster[name].set_preferred_timeout(300)
    cluster.run(3_000)
    cluster.crash("A")
    cluster.slow |= {"B", "C"}
    due = defaultdict(list)
    writes = {}
    while not any(cluster[name].serves for name in "BC"):
        assert cluster.now_ms < 60_000, "no leader"
        cluster.wait(10)
        for action in due.pop(cluster.now_ms, ()):
            action()
        for name in "BC":
            if cluster[name].deadline_ms() <= cluster.now_ms:
                cluster.due(name)
            write = cluster.boards[name].pending
            if write is not None and write is not writes.get(name):
                writes[name] = write
                due[cluster.now_ms + sync_ms].append(partial(cluster.persist, name))
        due[cluster.now_ms + delay_ms] += [partial(cluster.step, sent) for sent in cluster.take()]


def test_only_a_real_election_that_times_out_doubles_the_timeout_until_a_leader_sets_it():
    cluster = Cluster()
    for _ in range(3):
        cluster.take()
        cluster.due("A")
    timeouts = []
    for _ in range(5):
        timeouts.append(cluster["A"].timeout_ms)
        cluster.deliver(rounds=2)
        assert cluster["A"].role == "candidate"
        cluster.take()
        cluster.due("A")
    assert timeouts == [1_000, 2_000, 4_000, 5_000, 5_000]
    cluster.deliver()
    cluster.run(7_000)
    assert [cluster[name].timeout_ms for name in "ABC"] == [1_000] * 3
