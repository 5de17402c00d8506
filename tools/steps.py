"""Runs the steps of a check that takes too long to start again after each interruption or correction.

A step that passes leaves a file with the commit on which it ran, and the next run continues with the other steps.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from tools.soak import ROOT, print_line

Steps = Mapping[str, Callable[[], bool]]
"""The steps by their names. Each returns whether it has passed."""

INTERRUPTED: Final = 130
INHERITED: Final = (
    *("MAKEFLAGS", "ARGS", "ONLY", "PYTEST_ADDOPTS", "HYPOTHESIS_PROFILE"),
    *("SHOAL_TEST_SEED", "SHOAL_TEST_PERCENT", "SHOAL_SIM_SEED", "SHOAL_SIM_SEEDS"),
)
"""Variables with which a step could pass although it has left tests out, or has ignored their failure."""


def named_steps(steps: Steps, description: str) -> list[str]:
    """Return the steps that the command line names."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--only", nargs="+", default=[], choices=[*steps], metavar="STEP")
    only: list[str] = parser.parse_args().only
    return only


def run(*command: str) -> bool:
    """Run a command, and return whether it has succeeded. After Ctrl-C, it has time to report and to clean up."""
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            return process.wait() == 0
        except KeyboardInterrupt:
            process.wait()
            raise


def current_commit() -> str:
    """Describe the files that a step would test now."""
    head = subprocess.run(
        ("git", "rev-parse", "--short=8", "HEAD"), cwd=ROOT, capture_output=True, text=True, check=False
    )
    if head.returncode:
        return "files without a commit"
    is_changed = subprocess.check_output(("git", "status", "--porcelain"), cwd=ROOT)
    return head.stdout.strip() + (" with changes" if is_changed else "")


def check(target: str, steps: Steps, passed: Path, only: Sequence[str]) -> int:
    """Run the steps in `only`, or else each one that has no file in `passed`. Return the exit code of `make TARGET`."""
    for name in INHERITED:
        os.environ.pop(name, None)
    os.environ.update(REFUSE_SKIPS="1", TZ="America/St_Johns")  # As in the gate.
    passed.mkdir(parents=True, exist_ok=True)
    for name in only:
        (passed / name).unlink(missing_ok=True)
    failed: list[str] = []
    code = 0
    try:
        for number, (name, step) in enumerate(steps.items(), 1):
            if (only and name not in only) or (passed / name).exists():
                continue
            print_line(f"--- {name} (step {number} of {len(steps)})")
            if not _run_step(name, step, passed / name):
                failed.append(name)
                code = 1
    except KeyboardInterrupt:
        code = INTERRUPTED
    print_line(_summary(target, [*steps], passed, failed))
    return code


def _run_step(name: str, step: Callable[[], bool], record: Path) -> bool:
    began_on = current_commit()
    began_s = time.monotonic()
    has_passed = step()
    minutes, seconds = divmod(round(time.monotonic() - began_s), 60)
    ended_on = current_commit()
    commit = began_on if began_on == ended_on else f"{began_on}, which became {ended_on}"
    outcome = f"{'passed' if has_passed else 'FAILED'} in {minutes}:{seconds:02} on {commit}"
    if has_passed:
        record.write_text(outcome, encoding="utf-8")
    print_line(f"--- {name} {outcome}")
    return has_passed


def _summary(target: str, names: Sequence[str], passed: Path, failed: Sequence[str]) -> str:
    done = [name for name in names if (passed / name).exists()]
    left = [name for name in names if name not in done]
    width = max(map(len, names))
    lines = ["", *(f"{name:{width}}  {(passed / name).read_text('utf-8')}" for name in done)]
    lines.append(f"{target}: {len(done)} of {len(names)} steps have passed")
    if failed:
        lines.append(f"FAILED: {', '.join(failed)}")
    if left:
        lines.append(f"`make {target}` continues with: {', '.join(left)}")
    return "\n".join(lines)
