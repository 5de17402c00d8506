"""`shoal bench` measures this machine's disk, shoal on that disk, and other stores for comparison.

`scenarios` holds the measurements and `harness` their shared tools. The modules here run and report them.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path


def run(
    *, json: bool = False, quick: bool = False, only: Sequence[str] = (), data_dir: Path | None = None
) -> int:
    """Run the benchmark and print its report. Returns 0, or 1 if a row could not be measured, or 130 after Ctrl-C.

    `only` names the scenarios to run. All files are written below `data_dir` (by default the current directory),
    which selects the disk to measure, and are removed at the end. Raises ValueError for an unknown scenario.
    """
    # This import is lazy because every job process imports this package and must start quickly.
    from shoal_host.bench.runner import measure

    return measure(as_json=json, quick=quick, only=only, data_dir=data_dir)
