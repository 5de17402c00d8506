"""Reports the state of the process to the service manager, with systemd's protocol (sd_notify(3)).

Without a service manager nothing is sent. Messages never block: one that cannot be sent at once is dropped.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from shoal.base.portable.sockets import nonblocking_socket

STATUS_S: Final = 30.0
"""The interval between status reports if the service manager has no watchdog."""
_REPORTS_PER_TIMEOUT: Final = 4
"""How many status reports are sent per systemd watchdog timeout. Four allows for one late and one lost report."""


class ServiceManager:
    """Sends status reports to a service manager such as systemd, at the NOTIFY_SOCKET in `environ`.

    `interval_s` is the interval between reports, or None if there is no service manager.
    """

    def __init__(self, environ: Mapping[str, str], pid: int) -> None:
        name = environ.get("NOTIFY_SOCKET", "")
        # A leading @ stands for the NUL of an abstract socket. Any other name must be an absolute path, or is ignored.
        self._address = f"\0{name[1:]}" if name.startswith("@") else name if name.startswith("/") else ""
        watchdog_us = environ.get("WATCHDOG_USEC", "")
        is_watched = environ.get("WATCHDOG_PID", str(pid)) == str(pid)
        self.interval_s: float | None = STATUS_S if self._address else None
        if self._address and is_watched and watchdog_us.isdecimal() and int(watchdog_us) > 0:
            self.interval_s = int(watchdog_us) / 1_000_000 / _REPORTS_PER_TIMEOUT

    def notify(self, **values: object) -> None:
        """Send each keyword argument as `NAME=value`."""
        if not self._address:
            return
        lines = (f"{name}={' '.join(str(value).splitlines())}" for name, value in values.items())
        with (
            suppress(OSError),
            nonblocking_socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
        ):
            sender.sendto("\n".join(lines).encode("utf-8", "replace"), self._address)


def current_service_manager() -> ServiceManager:
    """The service manager that started this process."""
    return ServiceManager(os.environ, os.getpid())
