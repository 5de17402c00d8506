"""`make release-check` runs what CI leaves out: each set of `make soak` once, and the targets in `TARGETS`.

That takes hours, so each step that passes leaves a file in `PASSED`, and the next run continues with the other steps.
A step counts only for the files with which it passed. After a change to the project, every step runs again.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tools.soak import FIXED_SEEDS, ROOT, SEEDS_A_ROUND, keep_failed, print_line, run_round
from tools.soak_sets import SETS, LongSet

PASSED: Final = ROOT / "build/release-check"
TARGETS: Final = ("wheel", "lowest", "service-test", "container-test", "firmware-test")
INTERRUPTED: Final = 130


def fingerprint(root: Path) -> str:
    """Hash the project's files, committed or not. The fixed seeds are left out, because a failed set adds to them."""
    listing = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    digest = hashlib.sha256()
    for name in sorted(subprocess.check_output(listing, cwd=root).split(b"\0")):
        path = root / os.fsdecode(name)
        if path.is_file() and path.name != FIXED_SEEDS.name:
            digest.update(name + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:16]


def run_set(chosen: LongSet, seed: int) -> bool:
    """Run one round, however long it takes."""
    passed = run_round(chosen, seed, limit_s=None)
    if not passed:
        keep_failed(chosen, seed)
    return passed


def run_target(target: str) -> bool:
    """Run a whole target of the Makefile, without the ARGS that the calling `make` may have been given."""
    return subprocess.run(["make", target, "ARGS="], cwd=ROOT, check=False).returncode == 0


def check(steps: Mapping[str, Callable[[], bool]], passed: Path, only: str | None = None) -> int:
    """Run each step that has no file in `passed`, or the step `only`, and return the exit code."""
    passed.mkdir(parents=True, exist_ok=True)
    failed: list[str] = []
    code = 0
    try:
        for number, (name, run) in enumerate(steps.items(), 1):
            if only not in (None, name) or (passed / name).exists():
                continue
            print_line(f"--- {name} (step {number} of {len(steps)})")
            began_s = time.monotonic()
            if run():
                (passed / name).touch()
            else:
                failed.append(name)
                code = 1
            print_line(
                f"--- {name} {'FAILED' if name in failed else 'passed'} in {time.monotonic() - began_s:.0f} s"
            )
    except KeyboardInterrupt:
        code = INTERRUPTED
    left = [name for name in steps if not (passed / name).exists()]
    print_line(f"release check: {len(steps) - len(left)} of {len(steps)} steps have passed with these files")
    if failed:
        print_line(f"FAILED: {', '.join(failed)}")
    if left:
        print_line(f"`make release-check` continues with: {', '.join(left)}")
    return code


def main() -> int:
    """Run the steps that have not passed yet."""
    files = fingerprint(ROOT)
    # The files determine the seed, so that a set that has failed cannot pass by luck when the check continues.
    seed = int(files, 16) % 1_000_000 * SEEDS_A_ROUND
    steps: dict[str, Callable[[], bool]] = {target: partial(run_target, target) for target in TARGETS}
    steps |= {each.name: partial(run_set, each, seed) for each in SETS}
    parser = argparse.ArgumentParser(description="Run the tests that CI leaves out.")
    parser.add_argument("--only", choices=[*steps], help="one step")
    only = parser.parse_args().only
    os.environ["REFUSE_SKIPS"] = "1"
    return check(steps, PASSED / files, only)


if __name__ == "__main__":
    sys.exit(main())
