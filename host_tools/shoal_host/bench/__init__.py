"""`shoal bench` measures this machine's disk, shoal on that disk, and other stores for comparison.

The package `scenarios` contains the measurements, and the package `harness` contains the tools that they share. The
top-level modules run the scenarios and report the results.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path


def run(
    *, json: bool = False, quick: bool = False, only: Sequence[str] = (), data_dir: Path | None = None
) -> int:
    """Run the benchmark, print its report, and return the exit code.

    The exit code is 0 on success, 1 if a row could not be measured, and 130 after Ctrl-C. `only` names the scenarios to
    run. `data_dir` (by default the current directory) selects the disk to measure: all files are written below it, and
    are removed at the end. Raises ValueError for an unknown scenario.
    """
    # This import is lazy because every job process imports this package and must start quickly.
    from shoal_host.bench.runner import measure

    return measure(as_json=json, quick=quick, only=only, data_dir=data_dir)
