"""Tracks the store's heartbeat, and decides when to restart the store, reset the board or roll back an update."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from shoal.firmware.layout import Slot
from shoal.firmware.release import Release
from shoal.firmware.status import CrashNote, DataState, ServiceStatus
from shoal.firmware.update import TRIAL_S
from shoal_device.init.crash_notes import RESET_LIMIT, WINDOW_S, CrashNotes
from shoal_device.init.problems import Problems
from shoal_device.logs import log_tail
from shoal_device.paths import BoardPaths

TRIAL_STARTS: Final = 3
"""New firmware fails its trial once the store or the agent has ended this many times."""
START_S: Final = 180.0
"""Extra time for the store to become ready after a start. On a slow board, even loading Python is slow."""
Action = Literal["none", "restart-store", "reset-board"]

_CONFIGURATION_REFUSED: Final = "exit code 2"
_CARD_PROBLEMS: Final = {
    "full": "The card is full, so appends may be refused. Remove old events with `shoal scavenge`.",
    "read-only": (
        "The card is read-only: it is worn out or damaged. Follow 'Replace a worn card' in "
        "`shoal manual operate/cards`."
    ),
    "missing": "The data partition cannot be mounted. Nothing was erased. Run e2fsck on it from another computer.",
}


class Heartbeat:
    """Tracks the sd_notify heartbeat that `shoald` sends while it is responsive. Times are monotonic seconds."""

    def __init__(self, timeout_s: float, now_s: float) -> None:
        self._timeout_s = timeout_s
        self.ready_since_s: float | None = None
        self.status = ""
        self.expect_start(now_s)

    def expect_start(self, now_s: float) -> None:
        """Postpone the deadline for the store's next heartbeat, to give the store time to start."""
        self._due_s = now_s + self._timeout_s + START_S

    def receive(self, message: bytes, now_s: float) -> None:
        """Process a message from the store."""
        for line in message.decode(errors="replace").splitlines():
            if line == "READY=1" and self.ready_since_s is None:
                self.ready_since_s = now_s
                self._due_s = now_s + self._timeout_s
            elif line == "WATCHDOG=1":
                self._due_s = max(self._due_s, now_s + self._timeout_s)
            elif line.startswith("STATUS="):
                self.status = line.removeprefix("STATUS=")

    def ended(self, now_s: float) -> None:
        """Record that the store's process has exited.

        If the process had become ready, extend the heartbeat deadline to allow for a restart. Otherwise leave the
        deadline unchanged, so that repeated crashes at startup eventually count as a failure.
        """
        if self.ready_since_s is not None:
            self.expect_start(now_s)
        self.ready_since_s = None
        self.status = ""

    def is_overdue(self, now_s: float) -> bool:
        """Whether the store's heartbeat is overdue, which means that the store hangs or keeps failing to start."""
        return now_s > self._due_s


class StoreHealth:
    """Decides whether an unhealthy store needs a restart of its process or a reset of the whole board."""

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
        """Whether the board needs repair by an operator. Init stops resetting such a board."""

    def check(self, store: ServiceStatus | None, data: DataState, uptime_s: float, time_s: float) -> Action:
        """Report current problems and return the action to take. `store` is None if the store cannot be started."""
        heartbeat = self._heartbeat
        notes = self._notes
        if store is None or store.pid is None:
            heartbeat.ended(uptime_s)
        ready_s = heartbeat.ready_since_s
        # After an hour of being ready, earlier resets no longer count towards `RESET_LIMIT`.
        if ready_s is not None and uptime_s - ready_s > WINDOW_S:
            with self._problems.trying("write its crash notes"):
                notes.start_counting_again()
        # How the store last ended, such as "exit code 2". It counts only until the store is ready again.
        failure = store.last_exit if store is not None and ready_s is None else None
        too_many = notes.too_many(self._release.version)
        self._report(data, failure, too_many=too_many)
        card_stops_store = data in {"read-only", "missing"} or (data == "full" and failure is not None)
        self.repair = store is None or too_many or card_stops_store or failure == _CONFIGURATION_REFUSED
        if store is None:
            # The store is also absent during a salvage, whose time must not count against the start that follows it.
            heartbeat.expect_start(uptime_s)
        if not heartbeat.is_overdue(uptime_s):
            return "none"
        if data == "ok" and not self.repair:
            # Reset the board only if a note of this crash could be saved. The limit on resets works by counting these
            # notes, so without them the board could reset forever.
            with self._problems.trying("write its crash notes"):
                notes.add(self._note(failure, uptime_s, time_s))
                return "reset-board"
        heartbeat.expect_start(uptime_s)
        return "restart-store"

    def _report(self, data: DataState, failure: str | None, *, too_many: bool) -> None:
        self._problems.report("card", _CARD_PROBLEMS.get(data))
        stopped = resets = None
        if failure is not None:
            errors = [
                line for line in log_tail(self._paths, "store").splitlines() if line.startswith("shoald: ")
            ]
            stopped = " ".join((f"The store has stopped ({failure}) and is being restarted.", *errors[-1:]))
        if too_many:
            resets = (
                f"The board was reset {RESET_LIMIT} times within an hour, and is not reset again, "
                f"so that you can repair it. The last reason: {self._notes.notes[-1].reason}"
            )
        self._problems.report("store", stopped)
        self._problems.report("resets", resets)

    def _note(self, failure: str | None, uptime_s: float, time_s: float) -> CrashNote:
        reason = f"The store stopped responding (its last status: {self._heartbeat.status or 'none'})."
        if failure is not None:
            reason = f"The store did not start ({failure})."
        log = log_tail(self._paths, "store")
        return CrashNote(reason, self._release.version, self._slot, int(time_s), int(uptime_s), log)


class FailedTrial(NamedTuple):
    """The reason for falling back to the previous firmware, and the service whose log has the details."""

    reason: str
    service: str


def failed_trial(services: Mapping[str, ServiceStatus], uptime_s: float) -> FailedTrial | None:
    """Return why the newly installed firmware has failed its trial boot, or None if it has not.

    The agent normally detects such a failure. This check is a fallback in case the agent is broken.
    """
    for name in ("store", "agent"):
        service = services.get(name)
        if service is None:
            return FailedTrial(f"The {name} could not be started.", "system")
        if service.pid is None and service.starts >= TRIAL_STARTS:
            return FailedTrial(f"The {name} ended {service.starts} times ({service.last_exit}).", name)
    if uptime_s > TRIAL_S:
        return FailedTrial(f"The agent did not confirm the version within {TRIAL_S // 60} minutes.", "agent")
    return None
