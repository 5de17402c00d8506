"""Decides whether the user's program works as well under new firmware as it did before."""

from __future__ import annotations

from typing import Final

from shoal.firmware.status import CLEAN_EXIT, ServiceStatus
from shoal_device.updates.record import AppState, FailedCheck

FIRST_RUN_S: Final = 20
"""How long the user's program must keep running after boot to count as working.

On a slow board, even a failing import takes many seconds.
"""
LATER_RUN_S: Final = 60
"""How long the user's program must keep running to count as healthy, if it has already exited once."""


class AppCheck:
    """Watches the user's program during one boot. Times are seconds of uptime."""

    def __init__(self) -> None:
        self._service: ServiceStatus | None = None
        self._since_s = self._now_s = 0.0

    def observe(self, service: ServiceStatus | None, now_s: float) -> None:
        """Record the current status of the user's program. `service` is None if init has not started it."""
        if service != self._service:
            self._service = service
            self._since_s = now_s
        self._now_s = now_s

    def state(self, service: ServiceStatus | None) -> AppState:
        """Classify the user's program as running, finishing or stopped, from its service status.

        The state before an update determines what `examine` requires of the program afterwards.
        """
        if service is None:
            return "stopped"
        if service.pid is not None and (service.last_exit is None or self._has_run(service, LATER_RUN_S)):
            return "running"
        # "finishing" describes a program that does its work and exits without an error, instead of running on.
        return "finishing" if service.last_exit == CLEAN_EXIT else "stopped"

    def examine(self, before: AppState) -> FailedCheck | None:
        """Check the user's program, and return a reason to reject the new firmware, or None.

        Such a rejection never bans the firmware, because the cause may be a loose sensor or the program itself.
        """
        service = self._service
        if service is None:
            return FailedCheck("Your program has not been started.", own_fault=False)
        if service.last_exit == CLEAN_EXIT and before != "running":
            return None
        if self._has_run(service, FIRST_RUN_S if service.last_exit is None else LATER_RUN_S):
            return None
        if service.last_exit is None:
            return FailedCheck("Your program has not been running for long enough yet.", own_fault=False)
        return FailedCheck(
            f"Your program does not keep running ({service.last_exit}). "
            "To update anyway, use --ignore-app. Then send a corrected program with `shoal app push`.",
            own_fault=False,
        )

    def _has_run(self, service: ServiceStatus, seconds: float) -> bool:
        return service == self._service and service.pid is not None and self._now_s - self._since_s >= seconds
