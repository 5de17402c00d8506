"""Runs a program that exits when its parent exits: `die_with_parent.py PARENT_PID PROGRAM ARGUMENTS...`.

It uses Linux's PR_SET_PDEATHSIG (prctl(2)), which survives execve(2). On other systems the program simply runs.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def main(arguments: list[str]) -> None:
    """Ask the kernel to send this process SIGTERM when its parent exits, then exec the program."""
    parent = int(arguments[0])
    program = arguments[1:]
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
        if os.getppid() != parent:  # the parent exited before the prctl call
            sys.exit(1)
    os.execv(program[0], program)  # noqa: S606 - executing the given program is the purpose


if __name__ == "__main__":
    main(sys.argv[1:])
