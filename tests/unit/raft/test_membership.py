"""Tests for membership changes of one voter at a time (Raft thesis 4.1 and 4.2, with its 2015 bug fix)."""

from __future__ import annotations

import pytest
from msgspec import structs

from shoal.raft.errors import ChangeRefused, NotLeader
from shoal.raft.log import Configuration
from shoal.raft.membership import (
    MEMBERS_MAX,
    check_change,
    with_learner,
    with_learner_again,
    with_member,
    with_voter,
    without,
)
from shoal.raft.messages import Append, Appended, AskVote, TimeoutNow
from tests.support.raft.cluster import Cluster, configuration, decode, incarnation, led_by_a, member


def test_a_cluster_grows_from_one_member_to_three() -> None:
    """Thesis 4.2.1: each new member joins as a learner, catches up, and then becomes a voter."""
    cluster = Cluster("A")
    cluster.elect("A")
    for name in "BC":
        cluster.start_empty(name)
        cluster.change("A", with_learner(cluster["A"].configuration, member(name)))
        cluster.run(1_000)
        cluster.change("A", with_voter(cluster["A"].configuration, name))
        cluster.run(1_000)
    assert [cluster[name].configuration for name in "ABC"] == [configuration("ABC")] * 3
    cluster.crash("A")
    cluster.run(5_000)
    assert cluster["B"].leader in ("B", "C")


def test_a_configuration_counts_from_when_it_is_appended() -> None:
    """Thesis 4.1: the last configuration in the log is in force, whether or not it is committed."""
    cluster = led_by_a("ABC")
    cluster.cut("C")
    index = cluster.change("A", configuration("ABCD"))
    assert cluster["A"].configuration == configuration("ABCD")
    cluster.deliver()
    assert cluster["B"].configuration == configuration("ABCD")
    assert cluster["A"].log.commit == index - 1, "two of four are not a majority"
    cluster.heal()
    cluster.due("A")
    cluster.deliver()
    assert cluster["A"].log.commit == index


def test_a_removed_member_counts_no_longer_and_gets_nothing() -> None:
    """Thesis 4.1: the new, smaller configuration takes effect as soon as it is appended."""
    cluster = led_by_a("ABCD")
    index = cluster.change("A", without(cluster["A"].configuration, "D"))
    assert cluster.waiting(Append, to="D") == []
    cluster.take()
    cluster.inject("A", "D", Appended(2, index, 0, 1_000, incarnation=incarnation("D")))
    assert cluster["A"].log.commit == index - 1
    cluster.inject("A", "B", Appended(2, index, 0, 1_000, incarnation=incarnation("B")))
    assert cluster["A"].log.commit == index, "two of three"


def test_a_configuration_that_is_truncated_counts_no_longer() -> None:
    """After truncation, the previous configuration applies again, even after a restart (Raft thesis, 4.1)."""
    cluster = led_by_a()
    cluster.cut("A")
    cluster.change("A", configuration("ABCD"))
    cluster.take()
    assert cluster["A"].configuration == configuration("ABCD")
    cluster.restart("A")
    assert cluster["A"].configuration == configuration("ABCD")
    cluster.elect("B")
    cluster.heal()
    cluster.run(1_000)
    assert cluster["A"].configuration == configuration("ABC")
    cluster.restart("A")
    assert cluster["A"].configuration == configuration("ABC")


def test_one_change_at_a_time() -> None:
    """Thesis 4.1: a change is refused while the previous change is not committed."""
    cluster = led_by_a()
    cluster.change("A", configuration("ABCD"))
    with pytest.raises(ChangeRefused, match="in progress"):
        cluster.change("A", configuration("ABC"))
    cluster.deliver()
    assert cluster.change("A", configuration("ABC")) > 0


def test_no_change_before_an_entry_of_the_own_term_is_committed() -> None:
    """A new leader must commit an entry of its own term before it changes the membership.

    Otherwise two leaders could commit conflicting changes (the 2015 correction to Raft thesis 4.1).
    """
    cluster = led_by_a("ABCD")
    cluster.cut("A")
    cluster.change("A", configuration("ABCDE"))  # A is cut off, so no other member gets this entry.
    cluster.take()
    cluster.due("B")
    cluster.deliver(rounds=4)
    assert cluster["B"].role == "leader"
    with pytest.raises(ChangeRefused, match="just elected"):
        # If B's change were allowed, {B, C} could commit it while {A, D, E} commit A's conflicting change.
        cluster.change("B", configuration("BCD"))
    cluster.deliver()
    assert cluster.change("B", configuration("BCD")) > 0


def test_a_leader_that_is_removed_leads_until_that_is_committed() -> None:
    """A leader that removes itself is not counted in the quorum (Raft thesis, section 4.2.2).

    It transfers leadership once the removal is committed.
    """
    cluster = led_by_a()
    index = cluster.change("A", configuration("BC"))
    late = cluster.take(Append, to="C")
    cluster.deliver()
    assert cluster["A"].role == "leader"
    assert cluster["A"].log.commit == index - 1, "A itself does not count: one of two"
    for sent in late:
        cluster.step(sent)
    cluster.deliver(Appended, "C")
    assert (cluster["A"].role, cluster["A"].log.commit) == ("follower", index)
    assert len(cluster.waiting(TimeoutNow)) == 1
    cluster.deliver()
    assert {cluster[name].leader for name in "BC"} in ({"B"}, {"C"})
    cluster.due("A")
    assert cluster["A"].role == "follower"
    assert cluster.waiting(AskVote, "A") == []


def test_reads_of_a_removed_leader_fail() -> None:
    """A leader that is removed from the cluster must fail its pending reads, or they would wait forever."""
    cluster = led_by_a()
    cluster.change("A", configuration("BC"))
    for sent in cluster.take(Append):
        cluster.step(sent)
    acks = cluster.take(Appended)
    cluster.read("A", 1)
    for sent in acks:
        cluster.step(sent)
    assert cluster["A"].role == "follower"
    assert [read.index for read in cluster.boards["A"].reads] == [-1]


def test_a_learner_that_was_promoted_without_knowing_it_votes() -> None:
    """Node C must vote although it still believes that it is a learner (Raft thesis, 4.2.1).

    Otherwise A and C could never elect a leader after B crashes.
    """
    cluster = led_by_a("ABC", members=configuration("AB", "C"))
    cluster.change("A", configuration("ABC"))
    cluster.take(Append, to="C")
    cluster.deliver()
    assert not cluster["C"].configuration.members[2].voter
    cluster.crash("B")
    cluster.restart("A")
    cluster.run(6_000)
    assert cluster["A"].role == "leader"
    assert cluster["C"].leader == "A"


def test_learners_are_not_asked_for_votes() -> None:
    """Thesis 4.2.1."""
    cluster = Cluster("ABC", configuration("AB", "C"))
    cluster.due("A")
    assert cluster.waiting(AskVote, to="C") == []
    assert len(cluster.waiting(AskVote, to="B")) == 1


def test_a_member_unaware_of_its_removal_does_not_disrupt_the_cluster() -> None:
    """Thesis 4.2.3."""
    cluster = led_by_a("ABCD")
    cluster.change("A", configuration("ABC"))
    cluster.run(20_000)
    assert [cluster[name].leader for name in "ABC"] == ["A"] * 3
    assert cluster["A"].term == 2


def test_only_a_leader_changes_members() -> None:
    cluster = led_by_a()
    with pytest.raises(NotLeader) as caught:
        cluster.change("B", configuration("AB"))
    assert caught.value.leader == "A"


def test_a_wiped_node_rejoins_as_a_learner_after_it_was_removed() -> None:
    """The leader must forget how much of the log the node had before its data was erased."""
    cluster = led_by_a("ABCD", members=configuration("ABC", "D"))
    cluster.crash("D")
    before = cluster["A"].configuration
    wiped = member("D", voter=False, generation=2)
    with pytest.raises(ChangeRefused, match="remove it first"):
        with_learner(before, wiped)
    with pytest.raises(ChangeRefused, match="remove the old one first"):
        cluster.change("A", Configuration((*before.members[:3], wiped)))
    cluster.change("A", without(before, "D"))
    cluster.deliver()
    cluster.start_empty("D", generation=2)
    index = cluster.change("A", with_learner(cluster["A"].configuration, wiped))
    cluster.run(2_000)
    assert cluster["D"].log.commit == index
    assert decode(cluster.boards["D"].commands[0]) == before


@pytest.mark.parametrize(
    ("after", "reason"),
    [
        (configuration("ABCDE"), "one voter"),
        (configuration("A"), "one voter"),
        (configuration("ABD"), "one voter"),
        (configuration("", "ABC"), "last voter"),
        (Configuration((*configuration("ABC").members, member("A", voter=False))), "twice"),
        (configuration("ABC", "DEFGHIJ"), f"at most {MEMBERS_MAX}"),
    ],
)
def test_changes_that_are_refused(after: Configuration, reason: str) -> None:
    """The majorities of the old and the new configuration must overlap (Raft thesis, 4.1)."""
    with pytest.raises(ChangeRefused, match=reason):
        check_change(configuration("ABC"), after)


@pytest.mark.parametrize(
    "after",
    [
        configuration("ABCD"),
        configuration("AB"),
        configuration("AB", "C"),
        configuration("ABC", "DEF"),
        configuration("ABC"),
    ],
)
def test_changes_that_are_allowed(after: Configuration) -> None:
    """Thesis 4.1."""
    check_change(configuration("ABC"), after)


def test_a_members_addresses_change_and_nothing_else() -> None:
    before = configuration("AB", "C")
    moved = structs.replace(member("C", witness=True, generation=9), addresses=("10.0.0.3:7400",))
    after = with_member(before, moved)
    assert after.members[:2] == before.members[:2]
    assert after.members[2] == structs.replace(before.members[2], addresses=("10.0.0.3:7400",))
    with pytest.raises(ChangeRefused, match="members are A, B, C"):
        without(before, "X")
    with pytest.raises(ChangeRefused, match="already in the cluster"):
        with_learner(before, member("C"))


def test_promotion_clears_the_stays_learner_flag() -> None:
    before = Configuration((member("A"), structs.replace(member("B"), voter=False, stays_learner=True)))
    after = with_voter(before, "B").members[1]
    assert (after.voter, after.stays_learner) == (True, False)


def test_a_voter_becomes_a_learner_again() -> None:
    """A voter that has lost entries is demoted, and is promoted again when it has caught up."""
    cluster = led_by_a("ABC")
    cluster.cut("B")
    cluster.change("A", with_learner_again(cluster["A"].configuration, "B"))
    assert [each.voter for each in cluster["A"].configuration.members] == [True, False, True]
    cluster.deliver()
    assert cluster["A"].log.commit == cluster["A"].log.last_index, "A and C are a quorum"


def test_a_removed_member_stays_in_the_committed_configuration_until_the_commit() -> None:
    cluster = led_by_a("ABC")
    cluster.change("A", without(cluster["A"].configuration, "C"))
    log = cluster["A"].log
    assert (log.configuration, log.committed_configuration) == (configuration("AB"), configuration("ABC"))
    cluster.deliver()
    assert log.committed_configuration == configuration("AB")
