"""`make release-check` runs the long test, the tier `release`, the targets in `TARGETS`, and each set of `make soak`.

That takes hours. So its seed and its passed steps belong to the version, and a correction does not start it again.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Final
from zlib import crc32

from shoal import __version__
from tools import long_test
from tools.soak import ROOT, SEEDS_A_ROUND, keep_failed, print_line, run_round
from tools.soak_sets import SETS, LongSet
from tools.steps import Steps, check, named_steps, run

PASSED: Final = ROOT / "build/release-check"
TARGETS: Final = ("wheel", "lowest", "service-test", "container-test", "firmware-test")


def run_set(chosen: LongSet, seed: int) -> bool:
    """Run one round, however long it takes."""
    passed = run_round(chosen, seed, limit_s=None)
    if not passed:
        keep_failed(chosen, seed)
    return passed


def release_steps(version: str) -> Steps:
    """Return the steps. The version determines the seed, so that a set that has failed cannot pass by luck later."""
    seed = crc32(version.encode()) % 1_000_000 * SEEDS_A_ROUND
    return {
        **long_test.long_steps(),
        "release-cases": partial(long_test.run_tier, "release"),
        **{target: partial(run, "make", target) for target in TARGETS},
        **{each.name: partial(run_set, each, seed) for each in SETS},
    }


def is_released(version: str) -> bool:
    """Return whether the changelog gives this version a commit, which is known only afterwards."""
    return f"\n## {version}\n\nCommit `" in (ROOT / "CHANGELOG.md").read_text("utf-8")


def main() -> int:
    """Run the steps that this version has not passed yet."""
    steps = release_steps(__version__)
    only = named_steps(steps, "Run all tests that the gate leaves out.")
    if not long_test.may_begin(only):
        return 1
    if is_released(__version__):
        print_line(
            f"WARNING: {__version__} is already released, and steps that pass now will not count for the next release. "
            "To check that one, first raise the version in core/shoal/__init__.py."
        )
    return check("release-check", steps, PASSED / __version__, only)


if __name__ == "__main__":
    sys.exit(main())
