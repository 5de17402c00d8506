"""Implements `shoal bench`, which measures this machine's disk, shoal on that disk, and other stores.

Each measurement belongs in `scenarios`, and the code that several measurements share in `harness`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path


def run(
    *,
    json: bool = False,
    quick: bool = False,
    only: Sequence[str] = (),
    data_dir: Path | None = None,
    release: Path | None = None,
) -> int:
    """Run the scenarios named in `only` (by default all but `ON_REQUEST`), and print the report.

    Returns the exit code: 0 on success, 1 if a row could not be measured, and 130 after Ctrl-C. Temporary files go
    below `data_dir`, which therefore selects the disk to measure. Raises ValueError for an unknown scenario.
    """
    # This import is lazy because every job process imports this package and must start quickly.
    from shoal_host.bench.runner import measure

    return measure(as_json=json, quick=quick, only=only, data_dir=data_dir, release=release)
