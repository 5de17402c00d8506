"""The steps of a firmware update. Their writes are ordered so that a power cut at any point is safe."""

# A card has two slots. The board boots the *preferred* one, unless `SlotSelector.try_once` has chosen the other for one
# boot, which is a *trial*. While an update from slot A to B lasts, `record.pending.stage` says how far it is:
# - `begin` makes B unbootable, and sets "writing".
# - `write` fills B, and sets "written".
# - `prepare_restart` sets "restarting", and arranges the trial.
# - `confirm` runs in the new firmware, makes B preferred, and clears `pending`. If the board restarts before that, A
#   runs again, and its `recover` records the failure.
#
# Both firmwares read the same record. `record.working` maps slots to the firmware that is known to work in them.
# `record.banned` has the SHA-256 of each bundle that was itself to blame for a failure (`own_fault`).

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from shoal.errors import AlreadyExists, InvalidRequest, NotFound
from shoal.firmware.layout import Slot
from shoal.firmware.status import SystemStatus
from shoal.firmware.update import Firmware, Phase, UpdateFailure, UpdateStatus
from shoal_device.slots.selector import SlotSelector
from shoal_device.updates.record import AppState, Connectivity, FailedCheck, Pending, UpdateRecord

KEPT_FAILURES: Final = 10
KEPT_BANS: Final = 100
UNEXPLAINED_TRIES: Final = 3
"""A bundle is banned once this many of its trial boots have fallen back without a recorded reason."""
_UNEXPLAINED: Final = (
    "The board restarted before the version was confirmed: the power failed, or the version does not boot."
)


class UpdateSteps:
    """The steps of a firmware update. An instance lasts for one boot of the board.

    The methods do blocking I/O and may raise OSError. The callback `save` must store the update record durably.
    """

    def __init__(
        self,
        system: SystemStatus,
        selector: SlotSelector,
        record: UpdateRecord,
        save: Callable[[UpdateRecord], None],
    ) -> None:
        self._system = system
        self._selector = selector
        self._save = save
        self._other: Slot = "B" if system.slot == "A" else "A"
        self.record = record
        self.on_trial = selector.preferred() != system.slot

    def status(self) -> UpdateStatus:
        """The state of updates. This does not block."""
        record = self.record
        phase = self._phase()
        pending = None if record.pending is None else record.pending.firmware
        return UpdateStatus(phase, self._running(), pending, record.working.get(self._other), record.failures)

    def recover(self) -> None:
        """Determine the outcome of an update that was in progress when the agent last ran."""
        pending = self.record.pending
        if pending is None or self.on_trial:
            return
        if pending.slot == self._system.slot:
            # The new firmware runs and its slot is preferred, but the record does not say so yet.
            self.confirm()
        elif pending.stage == "writing":
            self._fail(pending, FailedCheck("The installation was interrupted.", own_fault=False))
        elif pending.stage == "restarting" and pending.boot_id != self._system.boot_id:
            # The board has restarted for the trial, and is back on the previous firmware.
            self._fail(pending, pending.objection or self._explain_fallback(pending))

    def admit(self, sha256: str, *, force: bool) -> None:
        """Raises InvalidRequest or AlreadyExists if this bundle must not be installed now."""
        if self.on_trial:
            raise InvalidRequest(
                "the running version is not confirmed yet, and an installation would overwrite the one to fall back "
                "to: wait, or use `shoal ota confirm` or `shoal ota rollback`"
            )
        if sha256 == self._running().sha256 and not force:
            raise AlreadyExists("the board already runs this bundle")
        if sha256 in self.record.banned and not force:
            reasons = [each.reason for each in self.record.failures if each.firmware.sha256 == sha256]
            raise InvalidRequest(
                " ".join(("this bundle has failed here.", *reasons[-1:], "--force tries it again"))
            )

    def begin(self, firmware: Firmware) -> Pending:
        """Mark the inactive firmware slot as unbootable, so that `write` can safely overwrite it."""
        pending = Pending(self._other, firmware, "writing")
        self._selector.disable(self._other)
        self._store(replace(self.record, working={self._system.slot: self._running()}, pending=pending))
        return pending

    def write(self, pending: Pending, fill: Callable[[Slot], None]) -> bool:
        """Call `fill` to write the boot slot, and return whether that succeeded.

        Save any failure in the update record.
        """
        try:
            fill(pending.slot)
        except OSError as error:
            self._fail(pending, FailedCheck(f"The slot could not be written: {error}", own_fault=False))
            return False
        self._store(replace(self.record, pending=replace(pending, stage="written")))
        return True

    def choose_previous(self) -> None:
        """Select the previous firmware version for the next trial boot. Raises NotFound."""
        previous = self.record.working.get(self._other)
        if previous is None:
            raise NotFound(
                "the other slot has no version that is known to work: push the bundle of an earlier version"
            )
        self._store(replace(self.record, pending=Pending(self._other, previous, "written")))

    def prepare_restart(self, contacts: Connectivity, app: AppState = "unknown") -> str:
        """If new firmware has been installed, arrange for the next boot to try it once.

        Returns the argument to pass to the `reboot` system call.
        """
        pending = self.record.pending
        system = self._system
        if pending is None or self._phase() != "installed":
            return ""
        # The trial compares the network (`contacts`) and the user's program (`app`) with their present state. `boot_id`
        # lets `recover` tell a restart of the board from a restart of only the agent.
        last_crash = system.crashes[-1] if system.crashes else None
        pending = replace(
            pending,
            stage="restarting",
            boot_id=system.boot_id,
            contacts=contacts,
            app=app,
            last_crash=last_crash,
        )
        self._store(replace(self.record, pending=pending))
        return self._selector.try_once(pending.slot)

    def confirm(self) -> None:
        """Make the running firmware permanent. The store's data format (its feature level) is not upgraded."""
        record = self.record
        running = self._running()
        self._selector.confirm(self._system.slot)
        banned = tuple(each for each in record.banned if each != running.sha256)
        working = record.working | {self._system.slot: running}
        self._store(replace(record, working=working, pending=None, banned=banned))
        self.on_trial = False

    def record_failed_trial(self, objection: FailedCheck) -> None:
        """Record why the new firmware failed its trial, so that the old firmware can report it later."""
        if self.record.pending is not None:
            self._store(replace(self.record, pending=replace(self.record.pending, objection=objection)))

    def discard(self, reason: str) -> None:
        """Record the newly installed version as failed, without booting it."""
        if self.record.pending is not None:
            self._fail(self.record.pending, FailedCheck(reason, own_fault=False))

    def _phase(self) -> Phase:
        pending = self.record.pending
        if self.on_trial:
            return "trying"
        if pending is None:
            return "idle"
        return "installing" if pending.stage == "writing" else "installed"

    def _running(self) -> Firmware:
        record = self.record
        slot = self._system.slot
        release = self._system.release
        if record.pending is not None and record.pending.slot == slot:
            return record.pending.firmware
        # Firmware that was flashed with the card came from no bundle, and so has no SHA-256.
        return record.working.get(slot, Firmware(release.version, release.feature_level))

    def _explain_fallback(self, pending: Pending) -> FailedCheck:
        # `last_crash` is the latest crash from before the trial, so only those after it can explain the fallback.
        for crash in reversed(self._system.crashes):
            if crash == pending.last_crash:
                break
            if crash.slot == pending.slot:
                # `data` is the state of the data partition. If that was full, read-only or missing, it may have caused
                # the crash, so the firmware is not blamed.
                return FailedCheck(crash.reason, own_fault=crash.data == "ok", log=crash.log)
        # No crash was recorded, so either the kernel failed to boot or the power was cut. Count that as the new
        # firmware's fault only if it happens repeatedly.
        before = sum(
            (each.firmware, each.reason) == (pending.firmware, _UNEXPLAINED) for each in self.record.failures
        )
        return FailedCheck(_UNEXPLAINED, own_fault=before + 1 >= UNEXPLAINED_TRIES)

    def _fail(self, pending: Pending, objection: FailedCheck) -> None:
        record = self.record
        firmware = pending.firmware
        number = record.failures[-1].number + 1 if record.failures else 1
        booted = pending.stage == "restarting"
        failure = UpdateFailure(
            number, firmware, objection.reason, booted, objection.own_fault, objection.log
        )
        if objection.own_fault and firmware.sha256 is not None:
            record = replace(record, banned=(*record.banned, firmware.sha256)[-KEPT_BANS:])
        self._store(replace(record, pending=None, failures=(*record.failures, failure)[-KEPT_FAILURES:]))

    def _store(self, record: UpdateRecord) -> None:
        self._save(record)
        self.record = record
