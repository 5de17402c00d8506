"""Decides what to do about a store that has stopped responding."""

from __future__ import annotations

from typing import Final, Literal

from shoal.firmware.layout import Slot
from shoal.firmware.release import Release
from shoal.firmware.status import CrashNote, DataState, ServiceStatus
from shoal_device.init.crash_notes import RESET_LIMIT, WINDOW_S, CrashNotes
from shoal_device.init.heartbeat import Heartbeat
from shoal_device.init.problems import Problems
from shoal_device.logs import log_tail
from shoal_device.paths import BoardPaths

Action = Literal["none", "restart-store", "reset-board"]

_CONFIGURATION_REFUSED: Final = "exit code 2"
_CARD_PROBLEMS: Final = {
    "full": "The card is full, so appends may be refused. Remove old events with `shoal scavenge`.",
    "read-only": "The card cannot be written: it is worn out or damaged. Copy its data partition and replace it.",
    "missing": "The data partition cannot be mounted. Nothing was erased: check it with e2fsck on another computer.",
}


class StoreHealth:
    """A reset is the cure for a hanging kernel or card. It is not used for what a reset cannot change."""

    def __init__(
        self,
        paths: BoardPaths,
        release: Release,
        slot: Slot,
        heartbeat: Heartbeat,
        notes: CrashNotes,
        problems: Problems,
    ) -> None:
        self._paths = paths
        self._release = release
        self._slot = slot
        self._heartbeat = heartbeat
        self._notes = notes
        self._problems = problems
        self.repair = False
        """Whether the board waits for a person."""

    def check(self, store: ServiceStatus | None, data: DataState, uptime_s: float, time_s: float) -> Action:
        """Report what is wrong, and return what to do. `store` is None on a board where it cannot be started."""
        heartbeat, notes = self._heartbeat, self._notes
        if store is None or store.pid is None:
            heartbeat.ended(uptime_s)
        ready_s = heartbeat.ready_since_s
        if ready_s is not None and uptime_s - ready_s > WINDOW_S:
            with self._problems.trying("write its crash notes"):
                notes.start_counting_again()
        failure = store.last_exit if store is not None and ready_s is None else None
        too_many = notes.too_many(self._release.version)
        self._report(data, failure, too_many=too_many)
        card_stops_store = data in {"read-only", "missing"} or (data == "full" and failure is not None)
        self.repair = store is None or too_many or card_stops_store or failure == _CONFIGURATION_REFUSED
        if store is None or not heartbeat.is_overdue(uptime_s):
            return "none"
        if data == "ok" and not self.repair:
            # A reset that cannot be recorded cannot be counted either, and could repeat for ever.
            with self._problems.trying("write its crash notes"):
                notes.add(self._note(failure, uptime_s, time_s))
                return "reset-board"
        heartbeat.expect_start(uptime_s)
        return "restart-store"

    def _report(self, data: DataState, failure: str | None, *, too_many: bool) -> None:
        self._problems.report("card", _CARD_PROBLEMS.get(data))
        stopped = resets = None
        if failure is not None:
            said = [
                line for line in log_tail(self._paths, "store").splitlines() if line.startswith("shoald: ")
            ]
            stopped = " ".join((f"The store has stopped ({failure}) and is being started again.", *said[-1:]))
        if too_many:
            resets = (
                f"The board was reset {RESET_LIMIT} times within an hour, and now stays up for repair. "
                f"The last reason: {self._notes.notes[-1].reason}"
            )
        self._problems.report("store", stopped)
        self._problems.report("resets", resets)

    def _note(self, failure: str | None, uptime_s: float, time_s: float) -> CrashNote:
        reason = f"The store stopped responding (its last status: {self._heartbeat.status or 'none'})."
        if failure is not None:
            reason = f"The store did not start ({failure})."
        log = log_tail(self._paths, "store")
        return CrashNote(reason, self._release.version, self._slot, int(time_s), int(uptime_s), log)
