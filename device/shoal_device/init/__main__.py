"""The entry point of the board's init process, which /sbin/init starts.

If this process ends, the kernel panics and restarts the board.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoal_device.init import linux
from shoal_device.init.boot import Boot
from shoal_device.init.supervision import Supervision
from shoal_device.init.watchdog import TIMEOUT_S, Watchdog
from shoal_device.logs import append_log
from shoal_device.paths import BoardPaths

PREPARE_S: Final = 1800
"""How long formatting or repairing the data partition may take."""
STEP_S: Final = 120
"""How long one iteration of the supervision loop, or the shutdown, may take before the watchdog fires."""

_PATHS: Final = BoardPaths(Path("/"))


def main() -> None:
    """Run the board until it is restarted or switched off."""
    if os.getpid() != 1:
        sys.exit(
            "shoal_device.init formats and restarts the machine, so it only runs as a board's init process"
        )
    signals: set[int] = set()
    # The commands `reboot` and `poweroff` send these signals.
    for number in (signal.SIGTERM, signal.SIGUSR2):
        signal.signal(number, lambda received, _frame: signals.add(received))
    boot = Boot(_PATHS, _log)
    _log(f"version {boot.release.version} for {boot.release.board} in slot {boot.slot}")
    watchdog = Watchdog(PREPARE_S)
    with boot.problems.trying("use a hardware watchdog"):
        watchdog.start(Path("/dev/watchdog"))
    boot.prepare()
    supervision = Supervision(boot)
    while not signals and not _PATHS.reboot_request.exists():
        watchdog.extend(STEP_S)
        if not supervision.step():
            _log(f"{boot.notes.notes[-1].reason} The watchdog will reset the board.")
            watchdog.extend(0)
            time.sleep(4 * TIMEOUT_S)
            _log("no watchdog has reset the board, so the board restarts by itself")
            linux.restart("")
    _log("shutting down")
    supervision.stop()
    for mounted in filter(os.path.ismount, (_PATHS.data, _PATHS.disk)):
        linux.Linux(_PATHS.card).run("umount", "-r", str(mounted))
    if signal.SIGUSR2 in signals:
        linux.power_off()
    linux.restart("" if signals else _PATHS.reboot_request.read_text())


def _log(text: str) -> None:
    line = f"shoal: {text}\n".encode(errors="replace")
    append_log(_PATHS, "system", line)
    with suppress(OSError):  # a board may have no console
        os.write(1, line)
    with suppress(OSError):  # stdout goes only to the serial console, so write to the display too
        display = os.open("/dev/tty0", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
        with os.fdopen(display, "wb", buffering=0) as file:
            file.write(line)


if __name__ == "__main__":
    main()
