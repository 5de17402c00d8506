"""The text of `shoal ota status`. The caller makes the lines safe for a terminal."""

from __future__ import annotations

from collections.abc import Iterator

from shoal.firmware.update import UpdateStatus
from shoal_host.ota.plan import Plan


def describe_update(name: str, update: UpdateStatus) -> str:
    """What a board runs, and what it is doing."""
    if update.phase == "trying":
        return f"{name} is trying version {update.running.version}. {update.waiting_for}".strip()
    runs = f"{name} runs version {update.running.version}"
    if update.pending is None:
        return (
            f"{runs}."
            if update.previous is None
            else f"{runs}, and can go back to {update.previous.version}."
        )
    if update.phase == "installing":
        return f"{runs}, and has written {update.percent} % of version {update.pending.version}."
    return f"{runs}, and tries version {update.pending.version} after `shoal device reboot`."


def failure_lines(update: UpdateStatus, *, logs: bool) -> Iterator[str]:
    """The failed updates of a board, oldest first."""
    for failure in update.failures:
        what = "fell back" if failure.booted else "was not installed"
        banned = " and was banned" if failure.banned else ""
        yield f"  Version {failure.firmware.version} {what}{banned}: {failure.reason}"
        if logs:
            yield from (f"    {line}" for line in failure.log.expandtabs().splitlines())


def plan_lines(plan: Plan) -> Iterator[str]:
    """How far a rollout is."""
    yield f"Rollout {plan.state}: {plan.goal}"
    if plan.reason:
        yield f"  Reason: {plan.reason}"
    if plan.remaining:
        yield f"  Boards to finish: {', '.join(plan.remaining)}"
    if plan.restart is not None and plan.state != "failed":
        yield f"  The restart of {plan.restart.board} has begun; that board confirms or falls back by itself."
