"""While some streams keep failing, the others make progress, the failing ones are retried, and the figures say so."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.promises.apart import apart
from tests.support.simulation.failing_streams.mutants import MUTANTS, is_found
from tests.support.simulation.failing_streams.plan import FAULTS
from tests.support.simulation.failing_streams.runs import check
from tests.support.simulation.seeds import FIRST_SEED, in_soak

QUICK_SEEDS = (7, 15)
REGRESSIONS = {
    "new events keep stored ones out": 27,
    "a retry is stored and recalled without end": 47,
    "a pull spins at a full window": 88,
    "healthy events always follow a retry that hangs": 133,
    "a retry always follows one that hangs": 294,
}
"""Seeds that have each shown a rare fault. A change of the scenario gives them other runs."""
SEEDS = in_soak(120, otherwise=30)
STEPS = (
    *FAULTS,
    *("ack by position", "crash of the node", "restart", "exact lag", "mend", "replay", "skip", "skip all"),
    *("reset forwards", "reset backwards"),
)


def test_a_few_runs_make_progress(tmp_path: Path) -> None:
    report = apart(check, tmp_path, QUICK_SEEDS)
    assert not report.broken, "\n\n".join(report.broken.values())


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_many_runs_make_progress(tmp_path: Path) -> None:
    report = apart(check, tmp_path, range(FIRST_SEED, FIRST_SEED + SEEDS))
    assert not report.broken, "\n\n".join(report.broken.values())
    assert all(report.tally[step] for step in STEPS), report.tally


@pytest.mark.slow
def test_the_runs_that_have_shown_faults_make_progress(tmp_path: Path) -> None:
    report = apart(check, tmp_path, [*REGRESSIONS.values()])
    assert not report.broken, "\n\n".join(report.broken.values())


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_deliberate_fault_breaks_its_promise(tmp_path: Path, mutant: str) -> None:
    assert apart(is_found, tmp_path, mutant)


@pytest.mark.slow
def test_a_seed_determines_the_run(tmp_path: Path) -> None:
    assert apart(check, tmp_path, QUICK_SEEDS) == apart(check, tmp_path, QUICK_SEEDS)
