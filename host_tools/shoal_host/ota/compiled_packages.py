"""Warns before an update gives a board a version of Python that the user's program was not packed for."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from shoal.firmware.device import DeviceStatus
from shoal.firmware.update import Firmware
from shoal_host.ota.board import app_is_failing, update_of
from shoal_host.ota.waiting import Narrator
from shoal_host.terminal.exits import USAGE, Failure

# Bundles up to this feature level do not name their Python. Those that were built from Debian all have the same one.
_UNNAMED_LEVEL: Final = 2
_UNNAMED_PYTHON: Final = "3.11"
_REMEDY: Final = "add --ignore-app, and run `shoal app push` again after the update"


def check_packages(changes: Iterable[tuple[DeviceStatus, Firmware, str | None]], *, ignore_app: bool) -> None:
    """Name the programs whose compiled packages will not load. Raises Failure if that would stop a working program.

    Each change is a board, its next firmware, and that firmware's version of Python if a bundle names it.
    """
    refused = []
    for status, firmware, named in changes:
        is_unnamed = firmware.feature_level <= _UNNAMED_LEVEL and status.system.release.selector == "u-boot"
        python = named or (_UNNAMED_PYTHON if is_unnamed else None)
        if status.app is None or python in {None, status.python} or update_of(status).phase == "trying":
            continue
        name, change = status.system.name, f"Python changes from {status.python} to {python}"
        if status.compiled_packages is None:
            remedy = "run `shoal app push` again after the update" if ignore_app else _REMEDY
            Narrator(name).report(
                f"{change}, and this board cannot tell whether its program has compiled packages. If so, {remedy}."
            )
        elif stale := sorted(
            each for each, built_for in status.compiled_packages.items() if built_for != python
        ):
            problem = f"{change}, so these compiled packages of the program will not load: {', '.join(stale)}"
            if ignore_app or app_is_failing(status):
                Narrator(name).report(f"{problem}. Run `shoal app push` again after the update.")
            else:
                refused.append(f"On {name}, {problem}.")
    if refused:
        raise Failure(f"no board was changed. {' '.join(refused)} To go ahead, {_REMEDY}", USAGE)
