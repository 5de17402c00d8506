"""`make long-test` runs the tests that are too long for the gate. A run that has passed is forgotten."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.support.tiers import LONG_FOLDERS
from tools.soak import ROOT, print_line
from tools.steps import Steps, check, named_steps, run

PASSED: Final = ROOT / "build/long-test"
PACKAGES: Final = (ROOT / ".ci/packages", ROOT / ".ci/long-packages")
TARGETS: Final = ("page-test", "bench-test", "image-python-test", "fixed-soak", "quick-firmware-test")


def run_tier(tier: str, *folders: str) -> bool:
    """Run the cases of one tier of `tests.support.tiers`."""
    parallel = ("--numprocesses=logical", "--dist=worksteal", "--durations=10")
    return run(sys.executable, "-m", "pytest", *parallel, f"--tier={tier}", *folders)


def long_steps() -> Steps:
    """Return a step for each long folder, so that an interruption costs only minutes, and one for each target."""
    folders = {f"long-{Path(folder).name}": partial(run_tier, "long", folder) for folder in LONG_FOLDERS}
    return folders | {target: partial(run, "make", target) for target in TARGETS}


def may_begin(only: Sequence[str]) -> bool:
    """Say which of Debian's packages are missing. That stops a whole run, but steps in `only` may not need them."""
    packages = [name for path in PACKAGES for name in re.sub("#.*", "", path.read_text("utf-8")).split()]
    if not shutil.which("npm"):  # It often comes with a Node.js that is not Debian's.
        packages.append("npm")
    if not shutil.which("dpkg-query"):
        print_line(f"The steps need the programs of these Debian packages: {' '.join(packages)}")
        return True
    query = ("dpkg-query", "--show", "--showformat=${Package} ${db:Status-Status}\n")
    states = subprocess.check_output(query, text=True).splitlines()
    if missing := [name for name in packages if f"{name} installed" not in states]:
        advice = "Some steps need more" if only else "Run first"
        print_line(f"{advice}: apt install --no-install-recommends {' '.join(missing)}")
    return bool(only) or not missing


def main() -> int:
    """Continue the unfinished run, or begin one."""
    steps = long_steps()
    only = named_steps(steps, "Run the tests that are too long for the gate.")
    if not may_begin(only):
        return 1
    if any(PASSED.glob("*")):
        print_line(f"An unfinished run continues. To start afresh instead, remove {PASSED}.")
    elif only:
        # These steps begin no run, or the next one would leave them out, however much has changed by then.
        with TemporaryDirectory() as unrecorded:
            return check("long-test", {name: steps[name] for name in only}, Path(unrecorded), only)
    code = check("long-test", steps, PASSED, only)
    if all((PASSED / name).exists() for name in steps):
        shutil.rmtree(PASSED)
    return code


if __name__ == "__main__":
    sys.exit(main())
