"""Invariants of the rollout planner, for any cluster and with failures and elections between its steps."""

from __future__ import annotations

from itertools import chain, product, repeat

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal_host.ota.planner import Member, costs_quorum, next_step

ROLES = ("follower", "learner", "witness")
clusters = st.lists(st.sampled_from(ROLES), max_size=6).flatmap(
    lambda roles: st.permutations([*roles, "leader"])
)
names = st.sampled_from("0123456")


def stores_events(roles: dict[str, str], down: set[str]) -> bool:
    votes = sum(-1 if name in down else 1 for name, role in roles.items() if role != "learner")
    return votes > 0 and any(roles[name] in {"leader", "follower"} for name in roles.keys() - down)


def members(roles: dict[str, str], down: set[str]) -> list[Member]:
    return [Member(name, role, "is down" if name in down else "") for name, role in roles.items()]


def elect(roles: dict[str, str], leader: str) -> None:
    assert roles[leader] == "follower"
    roles |= {name: "follower" for name, role in roles.items() if role == "leader"} | {leader: "leader"}


@pytest.mark.parametrize("others", [1, 2, 3, 4])
def test_a_restart_is_refused_exactly_if_it_stops_a_working_cluster(others: int) -> None:
    for kinds, failed in product(product(ROLES, repeat=others), product((False, True), repeat=others + 1)):
        roles = {str(number): role for number, role in enumerate(("leader", *kinds))}
        down = {name for name in roles if failed[int(name)]}
        for name in roles if stores_events(roles, down) else ():
            assert costs_quorum(members(roles, down), name) != stores_events(roles, down | {name})


@pytest.mark.slow
@settings(max_examples=200)
@given(clusters, st.lists(st.tuples(st.sets(names, max_size=2), names), max_size=20), st.booleans())
def test_a_rollout_ends_and_loses_the_quorum_only_if_an_outage_is_allowed(
    kinds, faults, allow_outage
) -> None:
    roles = {str(number): role for number, role in enumerate(kinds)}
    outdated, installed = set(roles), set()
    too_small = len(roles) > 1 and not all(stores_events(roles, {name}) for name in roles)
    if too_small and not allow_outage:
        with pytest.raises(ValueError, match="cannot store events"):
            next_step(members(roles, set()), outdated, installed, allow_outage=False)
        return
    for down, elected in chain(faults, repeat((set(), ""), 2 * len(roles) + 2)):
        if roles.get(elected) == "follower":
            elect(roles, elected)
        action, node = next_step(members(roles, down), outdated, installed, allow_outage=allow_outage)
        if action == "install":
            installed.add(node)
        elif action == "hand-over":
            assert [roles[name] for name in outdated] == ["leader"]
            elect(roles, node)
        elif action == "restart":
            assert stores_events(roles, down | {node}) or not stores_events(roles, {node})
            assert roles[node] != "leader" or ("follower" not in roles.values() and outdated == {node})
            installed.remove(node)
            outdated.remove(node)
    assert (action, outdated) == ("finish", set())
