"""Seeded runs of subscriptions with lossy links, crashing consumers and power cuts: no event is lost or skipped."""

from __future__ import annotations

import multiprocessing
import os
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from tests.support.simulation.seeds import FIRST_SEED, in_soak
from tests.support.simulation.subscription_sim import simulate_block

SEEDS = int(os.environ.get("SHOAL_SIM_SEEDS") or in_soak(40))
BLOCK = 5
"""The number of seeds per worker task. Tasks run in parallel, because a simulation mostly waits for the disk."""
STEPS = 150


@pytest.mark.slow
def test_nothing_is_lost(tmp_path: Path) -> None:
    with ProcessPoolExecutor(4, mp_context=multiprocessing.get_context("spawn")) as pool:
        blocks = [
            pool.submit(
                simulate_block, str(tmp_path), range(FIRST_SEED + start, FIRST_SEED + start + BLOCK), STEPS
            )
            for start in range(0, SEEDS, BLOCK)
        ]
        reports = [block.result() for block in blocks]
    tally = sum((report.tally for report in reports), Counter[str]())
    assert min(tally.values()) >= 5, tally  # every kind of step was taken
    assert len(tally) == 12
    assert sum(report.lost_responses for report in reports) > SEEDS // 2
    assert sum(report.delivered for report in reports) > 20 * SEEDS
