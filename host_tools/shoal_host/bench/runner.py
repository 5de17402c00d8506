"""Runs the scenarios in sequence, prints progress to stderr and the report to stdout, and cleans up."""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from shoal.system.safe_output import print_line
from shoal_host.bench import report
from shoal_host.bench.catalogue import ON_REQUEST, SCENARIOS
from shoal_host.bench.harness import probe
from shoal_host.bench.harness.bench import FULL, QUICK, Bench, Scenario
from shoal_host.bench.harness.processes import JobFailed
from shoal_host.bench.harness.rows import Row
from shoal_host.bench.scenarios.footprint import build_large
from shoal_host.terminal.signals import run_until_signalled

EXIT_OK: Final = 0
EXIT_INCOMPLETE: Final = 1
EXIT_INTERRUPTED: Final = 130


def measure(
    *, as_json: bool, quick: bool, only: Sequence[str], data_dir: Path | None, release: Path | None
) -> int:
    """Run the chosen scenarios in a temporary directory, print the report, and return the exit code."""
    scenarios = _chosen(only)
    with tempfile.TemporaryDirectory(
        prefix="shoal-bench-", dir=data_dir or Path.cwd(), ignore_cleanup_errors=True
    ) as place:
        directory = Path(place)
        machine = probe.machine(directory)
        began = time.monotonic()
        bench = Bench(directory, QUICK if quick else FULL, print_line, build_large, release)
        try:
            rows = run_until_signalled(_measure_all(bench, scenarios))
        except KeyboardInterrupt:
            print_line("interrupted: nothing is left in the data directory")
            return EXIT_INTERRUPTED
    document = report.document(rows, machine, quick=quick, seconds=time.monotonic() - began)
    sys.stdout.write(report.as_json(document) if as_json else report.as_text(rows, document))
    return EXIT_INCOMPLETE if any(row.problem for row in rows) else EXIT_OK


def _chosen(only: Sequence[str]) -> list[Scenario]:
    unknown = [name for name in only if name not in SCENARIOS]
    if unknown:
        raise ValueError(f"there is no scenario {unknown[0]!r}; choose from {', '.join(SCENARIOS)}")
    wanted = only or SCENARIOS.keys() - ON_REQUEST
    return [scenario for name, scenario in SCENARIOS.items() if name in wanted]


async def _measure_all(bench: Bench, scenarios: list[Scenario]) -> list[Row]:
    """Run the scenarios and return their rows. If cancelled, stop child processes before removing their files."""
    rows: list[Row] = []
    for number, scenario in enumerate(scenarios, start=1):
        print_line(f"[{number}/{len(scenarios)}] {scenario.name}: {scenario.about}")
        found = await _rows(bench, scenario)
        for row in found:
            print_line(f"    {report.one_line(row)}")
        rows += found
    return rows


async def _rows(bench: Bench, scenario: Scenario) -> list[Row]:
    """Run one scenario and return its rows. A failure becomes a row too, so that the other scenarios still run."""
    try:
        return await scenario.measure(bench)
    except (JobFailed, OSError) as error:
        return [Row(scenario.name, scenario.about, problem=str(error))]
