"""Decides whether a board may restart, and what a rollout does next. It does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, Literal, NamedTuple

_ORDER: Final = ("learner", "follower", "witness", "leader")
"""The roles in update order. Witnesses come late: they store no events, so they hardly test a new version."""


class Member(NamedTuple):
    """A cluster member. `problem` says why the member is unhealthy, and is empty if it is healthy."""

    name: str
    role: str
    problem: str = ""


class Step(NamedTuple):
    """The next action of a rollout, and the board that it applies to. For `hand-over`, `board` is the new leader."""

    action: Literal["wait", "install", "hand-over", "restart", "finish"]
    board: str = ""


def problems(members: Sequence[Member]) -> str:
    """Return a description of the members' problems, or "" if all members are healthy."""
    return "; ".join(f"{each.name} {each.problem}" for each in members if each.problem)


def costs_quorum(members: Sequence[Member], name: str) -> bool:
    """Return whether restarting `name` would stop the cluster from committing events.

    A cluster with a single member is exempt, because it cannot be updated without an outage.
    """
    voters = [each for each in members if each.role != "learner"]
    if len(members) == 1 or all(each.name != name for each in voters):
        return False
    others = [each for each in voters if each.name != name and not each.problem]
    return len(others) <= len(voters) // 2 or all(each.role == "witness" for each in others)


def successor(members: Sequence[Member], name: str) -> str | None:
    """Return a healthy follower that can take over from the leader `name`.

    Return None if there is no such follower, or if `name` is not the leader.
    """
    if not any(each.name == name and each.role == "leader" for each in members):
        return None
    return next((each.name for each in members if each.role == "follower" and not each.problem), None)


def in_order(members: Sequence[Member], outdated: Collection[str]) -> list[str]:
    """Return the names of the `outdated` members in the order in which to update them."""
    ordered = sorted(members, key=lambda each: (_ORDER.index(each.role), each.name))
    return [each.name for each in ordered if each.name in outdated]


def next_step(
    members: Sequence[Member], outdated: Collection[str], installed: Collection[str], *, allow_outage: bool
) -> Step:
    """Return the next step of a rollout. Boards in `installed` already have the firmware, and need only a restart.

    Raises ValueError if restarting an outdated board would cost the cluster its quorum. `allow_outage` disables that
    check.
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
