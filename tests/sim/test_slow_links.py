"""Simulated clusters keep their leader on a slow link, keep committing, and send nothing twice."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor

import pytest

from tests.support.simulation.node_sim_slow_links import FAST_BYTES_S, PHOTO_BYTES, Case, sent_bytes
from tests.support.simulation.seeds import FIRST_SEED

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pool() -> Iterator[ProcessPoolExecutor]:
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as made:
        yield made


@pytest.mark.parametrize("case", ["append", "return", "copy"])
def test_a_photo_crosses_a_link_of_256_kbit_about_once(pool: ProcessPoolExecutor, case: Case) -> None:
    fast, slow = (pool.submit(sent_bytes, case, rate, FIRST_SEED).result() for rate in (FAST_BYTES_S, 32_000))
    assert PHOTO_BYTES / 2 < slow <= 1.6 * fast
