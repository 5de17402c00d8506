"""Executes update requests one at a time, and keeps or rolls back the firmware that is on trial.

1. `install` verifies a bundle and queues it, and the next `advance` writes it to the other slot.
2. `_restart` records what works now, which is the network and the user's program, and asks init to reboot.
3. The new firmware runs *on trial*, which means that another restart returns to the previous one. Each `advance` runs
   the health checks, and a failed check is an *objection*.
4. After `STEADY_S` without an objection, `_confirm` makes the firmware permanent. If there is one at `GIVE_UP_S`,
   `_fall_back` restarts the board. But once the previous firmware can no longer read the data, the new one is kept.

`UpdateSteps` keeps the record that survives restarts, `UpdateEngine` verifies and writes bundles, and `Gate` checks the
store and the network.
"""

# A `FailedCheck` has `own_fault` if the firmware itself is to blame. Its bundle is then banned, so that it is not tried
# again and again.

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from shoal.errors import InvalidRequest, TooBusy
from shoal.firmware.device import InstallBundle
from shoal.firmware.status import SystemStatus
from shoal.firmware.update import TRIAL_S, Firmware, UpdateStatus
from shoal.system.durable import write_durably
from shoal_device.logs import log_tail
from shoal_device.paths import BoardPaths
from shoal_device.slots.selector import SlotSelector
from shoal_device.updates.app_check import AppCheck
from shoal_device.updates.engine import UpdateEngine
from shoal_device.updates.gate import Gate
from shoal_device.updates.record import Connectivity, FailedCheck, Pending, UpdateRecord
from shoal_device.updates.steps import UpdateSteps

STEADY_S: Final = 10
"""New firmware becomes permanent after passing its health checks for this long without a restart of the store."""
GIVE_UP_S: Final = TRIAL_S - 60
"""The uptime at which the agent rolls back new firmware that still fails its health checks.

The init process would roll back a minute later anyway. The agent acts first because it can report a more precise cause.
"""


def open_steps(
    paths: BoardPaths, system: SystemStatus, selector: SlotSelector, report: Callable[[str], None]
) -> UpdateSteps:
    """Load the update record, and return the `UpdateSteps` for this boot. Does blocking I/O. Raises OSError."""
    record = UpdateRecord()
    try:
        with suppress(FileNotFoundError):
            record = msgspec.json.decode(paths.update_record.read_bytes(), type=UpdateRecord)
    except ValueError as error:
        report(f"the record of earlier updates is damaged, so a new one is started: {error}")
    steps = UpdateSteps(
        system, selector, record, lambda new: write_durably(paths.update_record, msgspec.json.encode(new))
    )
    steps.recover()
    return steps


class Updater:
    """Runs firmware updates. Call `advance` regularly to do the slow work.

    Any method may raise ShoalError or OSError.
    """

    def __init__(self, paths: BoardPaths, steps: UpdateSteps, engine: UpdateEngine, gate: Gate) -> None:
        self._paths = paths
        self._steps = steps
        self._engine = engine
        self._gate = gate
        self._lock = asyncio.Lock()
        self._to_write: tuple[Pending, Path, bool] | None = None
        """The update that is queued or being written, its bundle, and whether to restart afterwards."""
        self._restarting = self._engine_works = False
        self._percent = 0
        self._waiting_for = ""
        self._steady: tuple[object, float] | None = None
        """The store's service status, and the uptime since which all checks have passed with that status.

        A restart of the store changes its status, so the time begins again. It is None after a failed check.
        """
        self._app = AppCheck()
        self._app_before = "unknown" if steps.record.pending is None else steps.record.pending.app
        """The state of the user's program before the update. With "stopped", the program is not checked."""

    def status(self) -> UpdateStatus:
        """The state of updates."""
        app_required = self._steps.on_trial and self._app_before != "stopped"
        return msgspec.structs.replace(
            self._steps.status(),
            percent=self._percent,
            waiting_for=self._waiting_for,
            app_required=app_required,
        )

    async def install(self, system: SystemStatus, bundle: Path, wanted: InstallBundle) -> None:
        """Validate a bundle, and queue it for `advance` to write. A refused bundle changes nothing."""
        async with self._exclusive():
            self._steps.admit(wanted.sha256, force=wanted.force)
            signed = await asyncio.to_thread(self._engine.verify, bundle)
            if signed.compatible != system.release.compatible:
                raise InvalidRequest(
                    f"the bundle is for {signed.compatible}: build one with --board {system.release.board}"
                )
            firmware = Firmware(signed.version, signed.feature_level, wanted.sha256)
            if reason := await self._why_unreadable(firmware):
                raise InvalidRequest(reason)
            self._to_write = (await asyncio.to_thread(self._steps.begin, firmware), bundle, wanted.reboot)

    async def reboot(self, system: SystemStatus) -> None:
        """Restart the board. If a new firmware version is pending, boot that version."""
        async with self._exclusive():
            if self._steps.on_trial:
                await self._fall_back(FailedCheck("The board was restarted on request.", own_fault=False))
            else:
                await self._restart(system)

    async def confirm(self) -> None:
        """Make the firmware that is on trial permanent, even if it fails the health checks."""
        async with self._exclusive():
            if self._steps.on_trial:
                await self._confirm()

    def ignore_app(self) -> None:
        """Allow the firmware on trial to be kept even if the user's program does not run.

        The other health checks still apply.
        """
        if not self._steps.on_trial:
            raise InvalidRequest(
                "the board is not trying out a new version: send this request after it has restarted into one"
            )
        self._app_before = "stopped"

    async def rollback(self, system: SystemStatus) -> None:
        """Restart with the previous version."""
        async with self._exclusive():
            if reason := await self._why_unreadable(self.status().previous):
                raise InvalidRequest(reason)
            if self._steps.on_trial:
                await self._fall_back(FailedCheck("The update was rolled back on request.", own_fault=False))
            else:
                await asyncio.to_thread(self._steps.choose_previous)
                await self._restart(system)

    async def advance(self, system: SystemStatus, uptime_s: float) -> None:
        """Install the queued update bundle, if any. Otherwise run the health checks of the firmware on trial."""
        self._app.observe(system.services.get("app"), uptime_s)
        async with self._lock:
            if self._to_write is not None:
                await self._write(system, *self._to_write)
            elif self._steps.on_trial and not self._restarting:
                await self._evaluate_trial(system, uptime_s)

    @asynccontextmanager
    async def _exclusive(self) -> AsyncIterator[None]:
        self._require_idle()  # refuse now instead of waiting for an installation to finish
        async with self._lock:
            self._require_idle()
            yield

    def _require_idle(self) -> None:
        if self._to_write is not None or self._restarting:
            raise TooBusy(
                "the board is restarting" if self._restarting else "the board is installing an update"
            )

    async def _write(self, system: SystemStatus, pending: Pending, bundle: Path, reboot: bool) -> None:  # noqa: FBT001 - unpacked
        def progress(percent: int) -> None:
            self._percent = percent

        try:
            fill = partial(self._engine.write, bundle, progress=progress)
            written = await asyncio.to_thread(self._steps.write, pending, fill)
        finally:
            self._to_write = None
            self._percent = 0
        if written and reboot:
            await self._restart(system)

    async def _evaluate_trial(self, system: SystemStatus, uptime_s: float) -> None:
        pending = self._steps.record.pending
        store = system.services.get("store")
        # `contacts` says what the board could reach before the update, and the new firmware is measured against that.
        old_connectivity = Connectivity() if pending is None else pending.contacts
        objection = await self._gate.examine(system, old_connectivity) or await self._examine_engine()
        # This names the service whose log is recorded with a failed trial.
        culprit = "store"
        if objection is None:
            objection = await self._examine_app(system)
            culprit = "app"
        # An objection ends the steady time. It begins with the first pass, and again after a restart of the store.
        if objection is not None or self._steady is None or self._steady[0] != store:
            self._steady = None if objection else (store, uptime_s)
        elif uptime_s - self._steady[1] >= STEADY_S:
            await self._confirm()
            return
        if system.store_ready and await self._why_unreadable(self.status().previous):
            await self._confirm()  # keep the update: the previous firmware can no longer read the data
            return
        self._waiting_for = (
            objection.reason if objection else f"The store has to keep working for {STEADY_S} s."
        )
        if objection is not None and uptime_s >= GIVE_UP_S:
            log = await asyncio.to_thread(log_tail, self._paths, culprit)
            await self._fall_back(msgspec.structs.replace(objection, log=log))

    async def _examine_engine(self) -> FailedCheck | None:
        """Check that newly installed firmware can itself install updates. Otherwise it could never be replaced."""
        if not self._engine_works:
            try:
                await asyncio.to_thread(self._engine.check)
            except OSError as error:
                return FailedCheck(
                    f"This version would be unable to install further updates: {error}", own_fault=True
                )
            self._engine_works = True
        return None

    async def _examine_app(self, system: SystemStatus) -> FailedCheck | None:
        """Return a failed check if the user's program does not work after the update.

        The program is not checked if it is not installed, or if it was already stopped before the update.
        """
        installed = "app" in system.services or await asyncio.to_thread(self._paths.current_app.exists)
        return self._app.examine(self._app_before) if installed and self._app_before != "stopped" else None

    async def _why_unreadable(self, firmware: Firmware | None) -> str | None:
        """Return why `firmware` is too old for the store's confirmed feature level, or None if it is not."""
        return await self._gate.why_unreadable(firmware, self.status().running)

    async def _confirm(self) -> None:
        await asyncio.to_thread(self._steps.confirm)
        self._waiting_for = ""

    async def _fall_back(self, objection: FailedCheck) -> None:
        try:
            await asyncio.to_thread(self._steps.record_failed_trial, objection)
        finally:
            # Restart into the previous firmware even if recording the failure raised an error. The new firmware may be
            # the cause of that error.
            await self._request_restart("")

    async def _restart(self, system: SystemStatus) -> None:
        # `install` has checked this too, but a higher feature level may have been confirmed since.
        if reason := await self._why_unreadable(self.status().pending):
            await asyncio.to_thread(self._steps.discard, reason)
            raise InvalidRequest(reason)
        contacts = await self._gate.connectivity(system)
        app = self._app.state(system.services.get("app"))
        await self._request_restart(await asyncio.to_thread(self._steps.prepare_restart, contacts, app))

    async def _request_restart(self, argument: str) -> None:
        # Init watches this file, and passes `argument` to the `reboot` system call. A boot loader may need it to try
        # the other slot once. It is "" for an ordinary restart.
        await asyncio.to_thread(write_durably, self._paths.reboot_request, argument.encode())
        self._restarting = True
