"""A command runs its cleanup whichever termination signal it receives."""

from __future__ import annotations

import subprocess
import sys

import pytest

CODE = """
import asyncio, os, signal, sys
from shoal_host.terminal.signals import run_until_signalled

async def work():
    try:
        os.kill(os.getpid(), int(sys.argv[1]))
        await asyncio.sleep(float(sys.argv[2]))
        print("went on")
    finally:
        print("tidied up")

if sys.argv[2] == "0":
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as nohup does
try:
    run_until_signalled(work())
except KeyboardInterrupt:
    print("told to end")
"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("number", "seconds", "expected"),
    [
        ("2", "60", ["tidied up", "told to end"]),
        ("15", "60", ["tidied up", "told to end"]),
        ("1", "60", ["tidied up", "told to end"]),
        ("1", "0", ["went on", "tidied up"]),
    ],
)
def test_signals_stop_the_command_cleanly_except_a_hangup_under_nohup(
    number: str, seconds: str, expected: list[str]
) -> None:
    result = subprocess.run(
        [sys.executable, "-c", CODE, number, seconds], capture_output=True, check=True, text=True
    )
    assert result.stdout.splitlines() == expected
