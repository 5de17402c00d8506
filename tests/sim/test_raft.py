"""Seeded runs of Raft clusters. SHOAL_SIM_SEEDS=n runs more seeds, and SHOAL_SIM_SEED=k traces one seed."""

from __future__ import annotations

import os

import pytest

from tests.support.raft.faults import run_simulation
from tests.support.simulation.seeds import FIRST_SEED

SEEDS = int(os.environ.get("SHOAL_SIM_SEEDS", "10"))
ONE = os.environ.get("SHOAL_SIM_SEED")
BATCH = min(SEEDS, 25)


@pytest.mark.parametrize("first", [] if ONE else range(0, SEEDS, BATCH))
def test_the_raft_invariants_hold_under_any_faults(first: int) -> None:
    """Checks figure 3 of the Raft paper, section 6.4 of the thesis, and liveness after all faults are healed."""
    acknowledged = reads = 0
    for seed in range(FIRST_SEED + first, FIRST_SEED + first + BATCH):
        try:
            invariants = run_simulation(seed).invariants
        except AssertionError as error:
            error.add_note(f"SHOAL_SIM_SEED={seed} prints the trace of this failure")
            raise
        acknowledged += invariants.acknowledgements
        reads += invariants.reads
    assert acknowledged > 500, "too few writes were acknowledged to prove anything"
    assert reads > 50


if ONE:

    def test_trace_one_seed() -> None:
        run_simulation(int(ONE or 0), print)


def test_a_seed_gives_the_same_run_each_time() -> None:
    traces: list[list[str]] = [[], []]
    for lines in traces:
        run_simulation(1, lines.append)
    assert traces[0] == traces[1]
    assert len(traces[0]) > 500
