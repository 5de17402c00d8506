"""Compares Raft message transcripts with tests/golden/*.txt. SHOAL_RECORD_GOLDEN=1 records them again."""

from __future__ import annotations

import os
from collections.abc import Callable
from difflib import unified_diff
from pathlib import Path

import pytest

from shoal.raft.membership import with_learner, with_voter
from shoal.raft.messages import Append, Appended
from tests.support.raft.cluster import Cluster, led_by_a, member

GOLDEN = Path(__file__).parents[2] / "golden"


def election_of_three() -> Cluster:
    """Runs an election among three nodes: the pre-vote, the vote, and the new leader's no-op entry."""
    cluster = Cluster()
    cluster.elect("A")
    cluster.due("A")
    cluster.deliver()
    return cluster


def append() -> Cluster:
    """Replicate one command. The leader sends it to the followers before its own disk write has finished."""
    cluster = fresh(led_by_a())
    cluster.slow.add("A")
    cluster.propose("A")
    cluster.deliver()
    cluster.persist("A")
    cluster.due("A")
    cluster.deliver()
    return cluster


def leader_dies() -> Cluster:
    """The leader crashes, and the followers elect a new one. The old leader restarts as a follower."""
    cluster = fresh(led_by_a())
    cluster.propose("A")
    cluster.deliver()
    cluster.crash("A")
    cluster.elect("B")
    cluster.restart("A")
    cluster.due("B")
    cluster.deliver()
    return cluster


def divergent_log() -> Cluster:
    """A leader that was cut off comes back with entries that nobody acknowledged."""
    cluster = led_by_a()
    cluster.cut("A")
    for _ in range(3):
        cluster.propose("A")
    cluster.elect("B")
    cluster.propose("B")
    cluster.deliver()
    fresh(cluster)
    cluster.heal()
    cluster.due("B")
    cluster.deliver()
    return cluster


def figure_8() -> Cluster:
    """Raft paper, figure 8: a majority stores entry 2, but A does not commit it in term 4. E replaces it in term 5."""
    cluster = Cluster("ABCDE", logs={"A": [2], "B": [2], "C": [2], "E": [3]}, terms=dict.fromkeys("ABCDE", 3))
    cluster.due("A")
    cluster.deliver(rounds=4)
    fresh(cluster)
    cluster.take()
    cluster.due("A")
    for name in "BC":
        cluster.deliver(Append, to=name)
    cluster.deliver(Appended)
    cluster.crash("A")
    cluster.take()
    for _ in range(2):
        cluster.elect("E")
    cluster.due("E")
    cluster.deliver()
    return cluster


def one_becomes_three() -> Cluster:
    """Grow a cluster from one node to three. Each new node joins as a learner, and is then promoted to voter."""
    cluster = Cluster("A")
    cluster.elect("A")
    fresh(cluster)
    for name in "BC":
        cluster.start_empty(name)
        cluster.change("A", with_learner(cluster["A"].configuration, member(name)))
        for _ in range(2):
            cluster.due("A")
            cluster.deliver()
        cluster.change("A", with_voter(cluster["A"].configuration, name))
        cluster.deliver()
    return cluster


def transfer() -> Cluster:
    """Leader A hands leadership to B. B wins the election, although no node has lost contact with A."""
    cluster = fresh(led_by_a())
    cluster.propose("A")
    late = cluster.take(Append, to="B")
    cluster["A"].transfer("B", cluster.now_ms)
    cluster.transcript.note(cluster.now_ms, "A is asked to hand over to B")
    cluster.deliver()
    for sent in late:
        cluster.step(sent)
    cluster.deliver()
    return cluster


def read_through_a_follower() -> Cluster:
    """Follower B asks leader A for a read index. A and B already form a quorum, so A responds at once."""
    return reads_of_b("ABC")


def read_through_a_follower_of_five() -> Cluster:
    """The leader confirms its leadership with a quorum, then sends the read index to the follower."""
    return reads_of_b("ABCDE")


def reads_of_b(names: str) -> Cluster:
    cluster = fresh(led_by_a(names))
    cluster.read("B", 1)
    cluster.deliver()
    cluster.transcript.note(cluster.now_ms, f"B serves {cluster.boards['B'].reads}")
    return cluster


def fresh(cluster: Cluster) -> Cluster:
    """Clear the transcript, so that it omits the setup."""
    cluster.transcript.lines.clear()
    return cluster


# The docstring of each scenario is the first line of its golden file.
SCENARIOS = (
    election_of_three,
    append,
    leader_dies,
    divergent_log,
    figure_8,
    one_becomes_three,
    transfer,
    read_through_a_follower,
    read_through_a_follower_of_five,
)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_the_transcript_matches_its_golden_file(scenario: Callable[[], Cluster]) -> None:
    cluster = scenario()
    actual = "\n".join([f"{scenario.__doc__}", "", *cluster.transcript.lines, ""])
    path = GOLDEN / f"{scenario.__name__}.txt"
    if os.environ.get("SHOAL_RECORD_GOLDEN"):
        path.write_text(actual, encoding="utf-8")
    expected = path.read_text(encoding="utf-8")
    assert actual == expected, "\n".join(
        unified_diff(expected.splitlines(), actual.splitlines(), "known", "now")
    )


def test_every_golden_file_has_a_scenario() -> None:
    assert {path.stem for path in GOLDEN.glob("*.txt")} == {scenario.__name__ for scenario in SCENARIOS}
