"""The fault schedule is determined by its seed, includes every kind, and has no overlapping episodes."""

from __future__ import annotations

from itertools import pairwise, product
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import ConfigError
from shoal_host.lab.schedule import (
    JETSTREAM_KINDS,
    KINDS,
    NETWORK_KINDS,
    Fault,
    Successor,
    choose_kinds,
    make_schedule,
)


@pytest.mark.slow
@given(st.integers(0, 2**32), st.integers(1, 9), st.floats(30, 900), st.booleans())
def test_every_kind_is_scheduled_and_nothing_overlaps(seed, nodes, seconds, jetstream) -> None:
    kinds = choose_kinds((), nodes, jetstream=jetstream)
    seconds += 6 * jetstream
    episodes = make_schedule(seed, nodes, seconds, kinds, jetstream=jetstream)
    assert episodes == make_schedule(seed, nodes, seconds, kinds, jetstream=jetstream)
    faults = [fault for episode in episodes for fault in episode.faults]
    assert {fault.kind for fault in faults} == set(kinds)
    assert all(fault.target is None or 0 <= fault.target < nodes for fault in faults)
    assert all(1 <= episode.hold_s < episode.end_s - episode.begin_s for episode in episodes)
    assert episodes[0].begin_s > 0
    assert episodes[-1].end_s <= seconds + 0.01
    for earlier, later in pairwise(episodes):
        assert earlier.end_s == pytest.approx(later.begin_s, abs=0.01)


@given(st.integers(0, 2**32))
def test_two_at_once_are_different_faults_of_different_nodes(seed) -> None:
    doubles = [episode.faults for episode in make_schedule(seed, 3, 600, KINDS) if len(episode.faults) > 1]
    assert doubles
    for one, other in doubles:
        assert one.kind != other.kind
        assert None not in {one.target, other.target}
        assert one.target != other.target


def replacements(nodes: int, *, jetstream: bool = False) -> list[tuple[Fault, ...]]:
    kinds = choose_kinds((), nodes, jetstream=jetstream)
    episodes = make_schedule(1, nodes, 7_200, kinds, jetstream=jetstream)
    return [each.faults for each in episodes if any(fault.kind == "replace" for fault in each.faults)]


def test_nodes_are_replaced_by_default_in_every_way_and_without_a_second_fault() -> None:
    ways = {(fault.successor, fault.removed_first, fault.target) for (fault,) in replacements(3)}
    assert ways == set(product(get_args(Successor), (False, True), (0, None)))
    assert {fault.successor for (fault,) in replacements(3, jetstream=True)} == {"new name", "old name"}


@pytest.mark.parametrize("kinds", [KINDS, JETSTREAM_KINDS])
def test_a_rollback_never_comes_with_another_fault(kinds) -> None:
    together = [[fault.kind for fault in each.faults] for each in make_schedule(1, 3, 7_200, kinds)]
    assert {len(each) for each in together if "rollback" in each} == {1}


@pytest.mark.parametrize("nodes", [2, 9])
def test_a_member_is_removed_first_if_the_cluster_can_neither_lose_nor_gain_one(nodes) -> None:
    assert {fault.removed_first for (fault,) in replacements(nodes)} == {True}


def test_short_pauses_of_the_leader_precede_each_pause_and_fit_into_the_run() -> None:
    episodes = make_schedule(1, 3, 600, ("pause", "restart"))
    for episode in episodes:
        assert bool(episode.short_pauses_s) == (episode.faults[0].kind == "pause")
        assert all(0.7 <= seconds <= 1.3 for seconds in episode.short_pauses_s)
    for episode in episodes[2:-1]:
        assert episode.end_s - episode.begin_s > episode.hold_s + 2 * sum(episode.short_pauses_s)


def test_seeds_differ() -> None:
    assert make_schedule(1, 3, 60, KINDS) != make_schedule(2, 3, 60, KINDS)


def test_the_leader_is_hit_and_others_too() -> None:
    targets = {fault.target for episode in make_schedule(1, 3, 900, KINDS) for fault in episode.faults}
    assert targets == {None, 0, 1, 2}


def test_one_node_on_jetstream_gets_every_fault() -> None:
    assert choose_kinds((), 1, jetstream=True) == JETSTREAM_KINDS


def test_a_failover_is_demanded_only_while_a_single_nats_server_is_faulty() -> None:
    episodes = make_schedule(1, 3, 3_600, JETSTREAM_KINDS)
    demanding = [each.faults for each in episodes if any(fault.until_failover for fault in each.faults)]
    assert {tuple(fault.kind for fault in faults) for faults in demanding} == {
        ("nats-kill",),
        ("nats-pause",),
    }


def test_one_node_has_no_network() -> None:
    assert set(choose_kinds((), 1)) == set(KINDS) - NETWORK_KINDS - {"replace", "rollback"}
    assert choose_kinds((), 3) == KINDS
    assert choose_kinds(("pause", "kill"), 1) == ("kill", "pause")


@pytest.mark.parametrize(
    ("wanted", "nodes", "advice"),
    [
        ("fire", 3, "not one of kill, pause"),
        ("cut", 1, "--nodes 3"),
        ("rollback", 2, "--nodes 3"),
        ("wipe", 3, "needs --jetstream"),
    ],
)
def test_unknown_or_inapplicable_faults_are_refused(wanted, nodes, advice) -> None:
    with pytest.raises(ConfigError, match=advice):
        choose_kinds((wanted,), nodes)


def test_a_run_too_short_for_its_faults_is_refused() -> None:
    with pytest.raises(ConfigError, match="10 kinds of faults need at least 0"):
        make_schedule(1, 3, 20, KINDS)
    assert make_schedule(1, 3, 0.39 * 60, KINDS)


@pytest.mark.parametrize(
    ("fault", "shown"),
    [
        (Fault("kill", 0), "kill"),
        (Fault("replace", 0, successor="old name", removed_first=True), "replace (old name, removed first)"),
        (Fault("one-way", 0, outwards=True), "one-way (outgoing traffic is lost)"),
        (Fault("one-way", 0), "one-way (incoming traffic is lost)"),
        (Fault("delay", 0, amount_ms=60), "delay (60 ms each way)"),
        (Fault("slow-disk", 0, amount_ms=30), "slow-disk (30 ms per sync)"),
        (Fault("slow-disk", 0, amount_ms=3000, once=True), "slow-disk (one stall of 3000 ms)"),
    ],
)
def test_a_fault_has_a_readable_description(fault, shown) -> None:
    assert str(fault) == shown
