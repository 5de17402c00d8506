"""Stores the plan of a firmware rollout in a stream. Each event holds the whole plan, so only the last is read.

A stored plan is untrusted, because any client that may append can write one. The rollout therefore never takes firmware
bundles, addresses or options from the stored plan.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from shoal.errors import StreamNotFound, WrongExpectedVersion
from shoal.store.api import Store
from shoal.types import NO_STREAM, NewEvent
from shoal_host.terminal.exits import CONFLICT, NOT_FOUND, Failure

STREAM: Final = "ota-rollout"
_TRIES: Final = 5


class Restart(msgspec.Struct, frozen=True):
    """Records that a board is about to be restarted. It is saved before the restart request is sent.

    `boot_id` and `failures` are the board's boot id and its count of failed updates before the restart.
    """

    board: str
    boot_id: str
    failures: int


class Plan(msgspec.Struct, frozen=True):
    """The stored state of a firmware rollout. Only the process whose id is `runner` may execute its steps."""

    goal: str
    state: Literal["running", "paused", "aborted", "failed", "finished"]
    runner: str = ""
    remaining: tuple[str, ...] = ()
    restart: Restart | None = None
    reason: str = ""

    @property
    def is_open(self) -> bool:
        """Whether the rollout is running or paused, and can therefore be resumed."""
        return self.state in {"running", "paused"}


async def read_plan(store: Store) -> tuple[Plan | None, int]:
    """Return the latest rollout plan, or None, and the version of the stream that stores plans. Raises ShoalError."""
    try:
        page = await store.streams.read_page(STREAM, count=1, direction="backward")
    except StreamNotFound:
        return None, NO_STREAM
    try:
        return msgspec.convert(page.events[0].data, Plan) if page.events else None, page.version
    except ValueError as error:
        return Plan(
            "unknown", "failed", reason=f"the last event of {STREAM} is not a plan: {error}"
        ), page.version


async def write_plan(store: Store, plan: Plan, version: int) -> int:
    """Append `plan` at the expected `version`, and return the new stream version. Raises WrongExpectedVersion."""
    data = msgspec.json.decode(msgspec.json.encode(plan))
    return await store.streams.append(STREAM, version, [NewEvent(f"rollout_{plan.state}", data)])


def require_open(plan: Plan | None) -> Plan:
    """Return `plan`. Raises Failure unless its rollout is running or paused."""
    if plan is None or not plan.is_open:
        raise Failure("no rollout is running or paused: `shoal ota rollout` begins one", NOT_FOUND)
    return plan


def claim(found: Plan | None, goal: str, runner: str, *, resume: bool) -> Plan:
    """Return the plan that the process `runner` must store to begin a rollout or to take one over.

    `found` is the currently stored plan. Raises Failure if `found` does not allow this rollout to begin or resume.
    """
    if resume and (planned := require_open(found).goal) != goal:
        raise Failure(
            f"the unfinished rollout is for {planned}, not for what you named: `shoal ota abort` ends it",
            CONFLICT,
        )
    if found is None:
        return Plan(goal, "running", runner)
    if found.is_open and not resume:
        raise Failure(f"a rollout is {found.state}: use `shoal ota resume` or `shoal ota abort`", CONFLICT)
    return Plan(goal, "running", runner, found.remaining if resume else (), found.restart)


async def interrupt(store: Store, state: Literal["paused", "aborted"]) -> Plan:
    """Mark the rollout as paused or aborted, which stops the process that is running it. Raises ShoalError."""
    for _ in range(_TRIES):
        found, version = await read_plan(store)
        plan = msgspec.structs.replace(require_open(found), state=state, runner="")
        try:
            await write_plan(store, plan, version)
        except WrongExpectedVersion:
            continue
        return plan
    raise Failure("another command keeps changing the rollout's plan: try again", CONFLICT)
