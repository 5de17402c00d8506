"""A test that hangs fails, and so cannot use up the time of the whole run."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support import ROOT

HANGING = """
import asyncio, time

def test_hanging():
    async def main():
        asyncio.get_running_loop().call_soon(time.sleep, 3600)
        await asyncio.Event().wait()

    asyncio.run(main())
"""


@pytest.mark.slow
def test_a_test_ends_although_the_event_loop_has_swallowed_its_timeout(tmp_path):
    (tmp_path / "test_hanging.py").write_text(HANGING)
    options = ["-p", "tests.conftest", "--timeout=3", "-o", "timeout_func_only=true"]
    command = [sys.executable, "-m", "pytest", *options, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)
    assert (done.returncode, "Timeout" in done.stdout) == (1, True), done.stdout + done.stderr
