"""The tests do not depend on how they were started, such as by `nohup` or as a script's background job."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support import ROOT

UNUSUAL_START = """
import os, signal, sys
numbers = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
for number in numbers:
    signal.signal(number, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
os.umask(0o077)
os.close(0)
os.execv(sys.executable, [sys.executable, "-m", "pytest", *sys.argv[1:]])
"""


def test_a_process_of_a_test_starts_in_the_usual_state() -> None:
    script = "test -e /proc/self/fd/0 && umask && grep -E 'Sig(Blk|Ign)' /proc/self/status"
    done = subprocess.run(["sh", "-c", script], capture_output=True, check=True)
    umask, _, blocked, _, ignored = done.stdout.split()
    assert (int(umask, 8), int(blocked, 16)) == (0o022, 0)
    assert int(ignored, 16) & 0x7FFF == 0  # signals 1 to 15


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_it_does_so_after_an_unusual_start_of_pytest(workers: int) -> None:
    test = f"{__file__}::{test_a_process_of_a_test_starts_in_the_usual_state.__name__}"
    command = [sys.executable, "-c", UNUSUAL_START, f"--numprocesses={workers}", test]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
