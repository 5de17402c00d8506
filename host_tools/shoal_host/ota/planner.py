"""Decides whether a board may restart, and what a rollout does next. It does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, Literal, NamedTuple

_ORDER: Final = ("learner", "follower", "witness", "leader")
"""A witness stores no events, so it would be a poor first test of a new version."""


class Member(NamedTuple):
    """A member of a cluster. `problem` says why the others cannot rely on it now, and is empty if they can."""

    name: str
    role: str
    problem: str = ""


class Step(NamedTuple):
    """What to do next, and to which board. For `hand-over`, that is the new leader."""

    action: Literal["wait", "install", "hand-over", "restart", "finish"]
    board: str = ""


def problems(members: Sequence[Member]) -> str:
    """What is wrong with the members; empty if nothing is."""
    return "; ".join(f"{each.name} {each.problem}" for each in members if each.problem)


def costs_quorum(members: Sequence[Member], name: str) -> bool:
    """Whether the other members could not store events while this one restarts. False if there are no others."""
    voters = [each for each in members if each.role != "learner"]
    if len(members) == 1 or all(each.name != name for each in voters):
        return False
    others = [each for each in voters if each.name != name and not each.problem]
    return len(others) <= len(voters) // 2 or all(each.role == "witness" for each in others)


def successor(members: Sequence[Member], name: str) -> str | None:
    """The member that has to become the leader before this one restarts, if any."""
    if not any(each.name == name and each.role == "leader" for each in members):
        return None
    return next((each.name for each in members if each.role == "follower" and not each.problem), None)


def in_order(members: Sequence[Member], outdated: Collection[str]) -> list[str]:
    """The outdated members in the order in which they are updated."""
    ordered = sorted(members, key=lambda each: (_ORDER.index(each.role), each.name))
    return [each.name for each in ordered if each.name in outdated]


def next_step(
    members: Sequence[Member], outdated: Collection[str], installed: Collection[str], *, allow_outage: bool
) -> Step:
    """The next step of a rollout. Boards in `installed` need only a restart.

    Raises ValueError if restarting an outdated board would cost the cluster its quorum, unless `allow_outage` is set.
    """
    if problems(members):
        return Step("wait")
    names = in_order(members, outdated)
    if not names:
        return Step("finish")
    if not allow_outage and (needed := [name for name in names if costs_quorum(members, name)]):
        raise ValueError(f"the cluster cannot store events while {needed[0]} restarts")
    if names[0] not in installed:
        return Step("install", names[0])
    if leader := successor(members, names[0]):
        return Step("hand-over", leader)
    return Step("restart", names[0])
