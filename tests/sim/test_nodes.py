"""Seeded simulations that check that nodes respond correctly under node, disk and network faults.

The simulation detects broken rules of consensus and of admission, and a standstill beside faults that never end.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import subprocess
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

import pytest

from tests.support import ROOT
from tests.support.simulation import node_sim, node_sim_liveness, node_sim_rollbacks
from tests.support.simulation.node_sim_liveness import FAULTS, LivenessSimulation
from tests.support.simulation.node_sim_mutants import MUTANTS, OF_LIVENESS, OF_ROLLBACKS, SLOW
from tests.support.simulation.node_sim_rollbacks import RollbackSimulation
from tests.support.simulation.seeds import FIRST_SEED, in_soak

SEEDS = int(os.environ.get("SHOAL_SIM_SEEDS") or "2")
ROLLBACK_SEEDS = int(os.environ.get("SHOAL_SIM_SEEDS") or in_soak(node_sim_rollbacks.ROUND))
LIVENESS_SEEDS = int(os.environ.get("SHOAL_SIM_SEEDS") or in_soak(96, otherwise=node_sim_liveness.ROUND))
VARIED = 100
"""The number of seeds that is enough to produce every kind of fault and every kind of response."""
PROCESSES = 2
MUTANT_SEEDS = 30
ENOUGH = 3
"""A process stops running seeds after this many have failed."""


def _in_processes(
    count: int, kind: type[node_sim.Simulation] = node_sim.Simulation
) -> list[node_sim.Outcome]:
    with ProcessPoolExecutor(PROCESSES, mp_context=multiprocessing.get_context("spawn")) as pool:
        parts = [
            pool.submit(
                node_sim.outcomes,
                range(FIRST_SEED + first, FIRST_SEED + count, PROCESSES),
                enough=ENOUGH,
                kind=kind,
            )
            for first in range(PROCESSES)
        ]
        return [outcome for part in parts for outcome in part.result()]


@pytest.mark.slow
@pytest.mark.timeout(0)
@pytest.mark.skipif("SHOAL_SIM_SEED" in os.environ, reason="a single seed was requested")
def test_every_response_stays_true() -> None:
    found = _in_processes(SEEDS)
    failed = [outcome.error for outcome in found if outcome.error]
    assert not failed, "\n\n".join(failed)
    tally = sum((outcome.tally for outcome in found), Counter[str]())
    if len(found) >= VARIED:
        assert min(tally[name] for name in node_sim.EXPECTED) >= 1, tally
    assert tally["append applied"] > 20 * len(found), tally


@pytest.mark.slow
@pytest.mark.timeout(0)
def test_no_event_is_lost_in_silence_while_a_disk_proves_it() -> None:
    found = _in_processes(ROLLBACK_SEEDS, RollbackSimulation)
    failed = [outcome.error for outcome in found if outcome.error]
    assert not failed, "\n\n".join(failed)
    tally = sum((outcome.tally for outcome in found), Counter[str]())
    if len(found) >= VARIED:
        assert min(tally[name] for name in node_sim_rollbacks.EXPECTED) >= 1, tally
    if len(found) >= (node_sim_rollbacks.ROUND if FIRST_SEED else len(node_sim_rollbacks.PLANS)):
        assert min(tally[name] for name in node_sim_rollbacks.OUTCOMES) >= 1, tally


def _liveness(seeds: range, mutant: str | None = None) -> list[node_sim.Outcome]:
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        return pool.submit(node_sim.outcomes, seeds, mutant, enough=1, kind=LivenessSimulation).result()


def test_a_healthy_majority_replaces_a_leader_with_slow_links() -> None:
    seed = FAULTS.index("slow_links")
    [outcome] = _liveness(range(seed, seed + 1))
    assert not outcome.error, outcome.error


@pytest.mark.slow
@pytest.mark.timeout(0)
def test_a_healthy_majority_works_while_the_other_faults_continue() -> None:
    failed = [outcome.error for outcome in _in_processes(LIVENESS_SEEDS, LivenessSimulation) if outcome.error]
    assert not failed, "\n\n".join(failed)


@pytest.mark.timeout(0)
@pytest.mark.parametrize("mutant", OF_LIVENESS)
@pytest.mark.slow_sampled
def test_a_broken_rule_is_found_while_faults_continue(mutant: str) -> None:
    first = FAULTS.index(OF_LIVENESS[mutant])
    found = _liveness(range(first, 5 * node_sim_liveness.ROUND, node_sim_liveness.ROUND), mutant)
    assert re.match("the healthy majority does not work|reporting the members", found[-1].error), found[-1]


if "SHOAL_SIM_SEED" in os.environ:

    @pytest.mark.timeout(0)
    def test_one_seed() -> None:
        subprocess.run(
            [sys.executable, "-m", node_sim.__name__, os.environ["SHOAL_SIM_SEED"]], cwd=ROOT, check=True
        )


@pytest.mark.slow
@pytest.mark.timeout(0)
def test_a_seed_gives_the_same_run_each_time() -> None:
    def digest(hash_seed: str) -> str:
        run = subprocess.run(
            [sys.executable, "-m", node_sim.__name__, "11"],
            check=True,
            capture_output=True,
            text=True,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=ROOT,
        )
        return next(line for line in run.stdout.splitlines() if line.startswith("digest "))

    assert digest("1") == digest("2")


@pytest.mark.timeout(0)
@pytest.mark.parametrize("mutant", [*MUTANTS, *SLOW, *OF_ROLLBACKS])
@pytest.mark.slow_sampled
def test_a_broken_rule_is_found(mutant: str) -> None:
    kind = RollbackSimulation if mutant in OF_ROLLBACKS else node_sim.Simulation
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        found = pool.submit(node_sim.outcomes, range(MUTANT_SEEDS), mutant, enough=1, kind=kind).result()
    assert found[-1].error, f"{mutant}: {len(found)} seeds did not detect it"
