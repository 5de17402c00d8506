"""Rolls out firmware to a cluster, by executing the steps that the planner derives from the boards' state.

The rollout's plan is stored in a stream, and acts as a lock. Before each step, this process appends the plan with an
expected version. If another process has paused or taken over the rollout, that append fails and this process stops.

`_work` repeats one cycle until every board has the firmware that the `Goal` names. It waits until all members are
healthy, which gives a `Survey` of their state, and then takes one step: it installs a bundle, hands the leadership
over, or restarts a board and watches it for a while. Meanwhile `run` rereads the plan, and cancels the work if this
process is no longer its runner.

A restart is recorded in the plan before it is requested. A process that takes over waits for such a restart
(`_take_over`), so that it does not restart a second board at the same time.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgspec

import shoal
from shoal.base import timeouts
from shoal.base.futures import cancel_and_wait
from shoal.errors import ShoalError, Unavailable, WrongExpectedVersion
from shoal.firmware.device import DeviceStatus
from shoal.firmware.status import CLEAN_EXIT
from shoal.store.api import Store
from shoal_host.admin.cluster_client import ClusterClient, open_cluster, views
from shoal_host.arguments.options import Target
from shoal_host.ota.board import Board, failure_count, require_no_failure, skip_app_check, update_of
from shoal_host.ota.goals import Goal
from shoal_host.ota.plan import Plan, Restart, claim, read_plan, write_plan
from shoal_host.ota.planner import Step, in_order, next_step, problems
from shoal_host.ota.survey import Survey, survey, transfer_leadership
from shoal_host.ota.waiting import OUTCOME_S, ProgressLog, polls
from shoal_host.terminal.exits import CONFLICT, UNAVAILABLE, Failure

_REREAD_S: Final = 2
REQUEST_S: Final = 15
"""A board's restart must be requested within this many seconds of being recorded in the rollout's plan."""
TAKE_OVER_S: Final = 3 * REQUEST_S
"""How long to wait after taking over a rollout from another process, which may still restart a board."""


async def roll_out(target: Target, goal: Goal, *, resume: bool, allow_outage: bool, watch_s: float) -> Plan:
    """Begin or resume a rollout, and return the finished plan. Raises ShoalError if the rollout does not finish."""
    async with open_cluster(target) as cluster:
        responses = await cluster.query_members(of_any_cluster=True)
    views(responses)  # raises if no board responds
    # Use the URLs of all members from here on, so that the cluster stays reachable while any one board restarts.
    target = replace(target, urls=tuple(each.url for each in responses))
    store = shoal.connect(
        *target.urls,
        store=target.store,
        token=target.token,
        ca_file=target.ca_file,
        timeout_ms=timeouts.RESPONSE_MS,
        attempt_ms=5_000,
    )
    async with store, open_cluster(target) as cluster:
        # Refuse before the plan is stored. A board that does not respond now is checked when the cluster is healthy.
        with suppress(Unavailable):
            found = await survey(cluster)
            goal.check_levels(found.devices.values(), found.listed)
        stored_plan, version = await read_plan(store)
        plan = claim(stored_plan, str(goal), secrets.token_hex(8), resume=resume)
        return await _Rollout(cluster, store, goal, allow_outage, watch_s, plan, version).run(resume=resume)


@dataclass(slots=True)
class _Rollout:
    cluster: ClusterClient
    store: Store
    goal: Goal
    allow_outage: bool
    watch_s: float
    plan: Plan
    version: int
    """The version of the plan's stream, which the next write of the plan expects."""
    progress_log: ProgressLog = field(default_factory=lambda: ProgressLog("rollout"))

    async def run(self, *, resume: bool) -> Plan:
        # The loop's `else` returns when the work is done. The code after this block is reached only if another command
        # has changed the plan, which either a failed write or the rereading reveals.
        with suppress(WrongExpectedVersion):
            await self._record()
            work = asyncio.create_task(self._work(resume=resume))
            try:
                while not (await asyncio.wait([work], timeout=_REREAD_S))[0]:
                    if await self._is_replaced():
                        break
                else:
                    return work.result()
            finally:
                await cancel_and_wait(work)
        stored_plan, _ = await read_plan(self.store)
        what = (
            stored_plan.state
            if stored_plan is not None and stored_plan.state in {"paused", "aborted"}
            else "taken over"
        )
        raise Failure(f"the rollout was {what} by another command: see `shoal ota status`", CONFLICT)

    async def _is_replaced(self) -> bool:
        try:
            stored_plan, _ = await read_plan(self.store)
        except Unavailable:
            # The plan cannot be read, so assume that this process still runs the rollout. If another process has taken
            # over, our next write of the plan will fail.
            return False
        return stored_plan is None or stored_plan.runner != self.plan.runner

    async def _record(self, **changes: Any) -> None:
        self.plan = msgspec.structs.replace(self.plan, **changes)
        self.version = await write_plan(self.store, self.plan, self.version)

    async def _work(self, *, resume: bool) -> Plan:
        try:
            if self.plan.restart is not None:
                await self._take_over(self.plan.restart, resume=resume)
            found = await self._healthy()
            self.goal.check_levels(found.devices.values(), found.listed)
            self.goal.preflight(found.devices.values())
            await self._step(found)
            while self.plan.state == "running":
                await self._step(await self._healthy())
        except WrongExpectedVersion:
            raise
        except ShoalError as error:
            try:
                await self._record(state="failed", reason=str(error))
            except ShoalError as second:
                self.progress_log.report(
                    f"the failure could not be recorded in the rollout's stored plan: {second}"
                )
            raise
        return self.plan

    async def _take_over(self, restart: Restart, *, resume: bool) -> None:
        """Wait until the restart that an earlier command recorded has happened, or `TAKE_OVER_S` has passed."""
        async for _ in polls(TAKE_OVER_S):
            status = (await self._healthy()).devices.get(restart.board)
            if status is None:
                break
            if status.system.boot_id != restart.boot_id:
                # A resumed rollout owes the checks that follow its restart. A new rollout only had to wait.
                if resume:
                    require_no_failure(status, restart.failures)
                    await self._watch(restart.board, status)
                break
            self.progress_log.report(f"waiting, because an earlier command may be restarting {restart.board}")
        await self._record(restart=None)

    async def _healthy(self) -> Survey:
        async for _ in polls(OUTCOME_S):
            try:
                found = await survey(self.cluster)
                why = problems(found.members)
                # After an interrupted rollout, a board may still be waiting for the user's program to pass its health
                # check. Tell each such board to skip the check.
                if self.goal.ignore_app:
                    for name, status in found.devices.items():
                        await skip_app_check(self.cluster.device(found.urls[name]), status)
            except Unavailable as error:
                why = str(error)
            if not why:
                return found
            self.progress_log.report(f"waiting, because {why}")
        raise Failure(f"the cluster did not become healthy in time ({why}): see `shoal doctor`", UNAVAILABLE)

    def _decide(self, found: Survey) -> tuple[Step, tuple[str, ...]]:
        """Return the next step, and the names of the boards that still need the update."""
        outdated = [name for name, status in found.devices.items() if not self.goal.is_reached(status)]
        installed = [name for name in outdated if self.goal.is_installed(found.devices[name])]
        try:
            step = next_step(found.members, outdated, installed, allow_outage=self.allow_outage)
        except ValueError as error:
            raise Failure(
                f"{error}: add a voter, or accept the outage with --allow-outage", UNAVAILABLE
            ) from error
        return step, tuple(in_order(found.members, outdated))

    async def _step(self, found: Survey) -> None:
        if not found.devices:
            raise Failure(
                "no member runs shoal's firmware image: upgrade the members as "
                "`shoal manual operate/upgrading` describes"
            )
        step, remaining = self._decide(found)
        if not remaining and not self.plan.remaining:
            self.progress_log.report("nothing to do, because every board runs that version already")
        await self._record(remaining=remaining, restart=None, state="running" if remaining else "finished")
        if step.action == "install":
            board = self._board(found, step.board)
            await board.install(self.goal.bundle_for(board.status), force=self.goal.force)
        elif step.action == "hand-over":
            await transfer_leadership(self.cluster, step.board)
        elif step.action == "restart":
            await self._restart(step, self._board(found, step.board))
        elif others := [each.name for each in found.members if each.name not in found.devices]:
            self.progress_log.report(
                f"left out, because they do not run the firmware image: {', '.join(others)}"
            )

    def _board(self, found: Survey, name: str) -> Board:
        return Board(
            found.devices[name], self.cluster.device(found.urls[name]), ignore_app=self.goal.ignore_app
        )

    async def _restart(self, step: Step, board: Board) -> None:
        begun_s = time.time()  # wall clock, because the monotonic clock stops while a laptop sleeps
        await self._record(
            restart=Restart(step.board, board.status.system.boot_id, failure_count(board.status))
        )
        # The cluster may have changed meanwhile, and after `REQUEST_S` a process that takes over no longer allows for
        # this request. In both cases, leave the decision to the next step.
        if self._decide(await self._healthy())[0] == step and time.time() - begun_s < REQUEST_S:
            await board.restart(
                "/rollback" if self.goal.back_to else "/reboot", self.goal.firmware_for(board.status)
            )
            # `restart` has waited until the board confirmed its firmware, and has updated `board.status`.
            await self._watch(step.board, board.status)

    async def _watch(self, name: str, confirmed: DeviceStatus) -> None:
        """Wait for `watch_s`, and raise Failure if anything has restarted or failed since the status `confirmed`."""
        await self._healthy()
        version = update_of(confirmed).running.version
        ProgressLog(name).report(
            f"runs version {version} and has caught up; watching it for {self.watch_s:g} s"
        )
        await asyncio.sleep(self.watch_s)
        later = (await self._healthy()).devices.get(name)
        if later is not None and _processes(later) != _processes(confirmed):
            raise Failure(
                f"{name} or one of its services restarted while running version {version}: see `shoal device status`"
            )
        if later is not None and not self.goal.ignore_app and _app_began_to_fail(confirmed, later):
            raise Failure(
                f"the program on {name} failed while running version {version}: see `shoal app logs`, and then "
                "roll back, or continue with `shoal ota rollout`"
            )


def _app_began_to_fail(earlier: DeviceStatus, later: DeviceStatus) -> bool:
    before, after = earlier.system.services.get("app"), later.system.services.get("app")
    return bool(before and after and before.last_exit is None and after.last_exit not in {None, CLEAN_EXIT})


def _processes(status: DeviceStatus) -> tuple[object, ...]:
    """Return a value that changes whenever the board, its store or its agent restarts."""
    return status.system.boot_id, status.system.services.get("store"), status.system.services.get("agent")
