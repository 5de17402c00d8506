"""Seeded runs in which removals overlap workers, conditions and tails keep the promises of the manual."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.promises.apart import apart
from tests.support.promises.overlap import check
from tests.support.simulation.seeds import FIRST_SEED, in_soak

QUICK_SEEDS = (2, 4, 298047130)
BLOCKS = 4
BLOCK_SEEDS = in_soak(50, otherwise=30)
KINDS = (
    "append",
    "pull",
    "answer",
    "extend",
    "leave",
    "replay",
    "discard",
    "delete",
    "shorten",
    "wait",
    "tail",
)


def test_a_few_runs_keep_the_promises(tmp_path: Path) -> None:
    report = apart(check, tmp_path, QUICK_SEEDS)
    assert not report.broken, "\n\n".join(report.broken.values())


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_many_runs_keep_the_promises(tmp_path: Path, block: int) -> None:
    first = FIRST_SEED + block * BLOCK_SEEDS
    report = apart(check, tmp_path, range(first, first + BLOCK_SEEDS))
    assert not report.broken, "\n\n".join(report.broken.values())
    assert all(report.calls[kind] for kind in KINDS), report.calls


@pytest.mark.slow
def test_a_seed_determines_the_run(tmp_path: Path) -> None:
    assert apart(check, tmp_path, [1]) == apart(check, tmp_path, [1])
