"""The benchmark's three-node scenarios, with real processes and the shortest possible settings."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from shoal_host.bench.harness.bench import QUICK, Bench, Large
from shoal_host.bench.scenarios.cluster import comparison, embedded, etcd, outages

SMALL = msgspec.structs.replace(QUICK, phases=1, phase_s=0.1, probe_s=0.02, kills=1, pauses=1)


async def no_large(bench: Bench) -> Large:
    raise AssertionError("no scenario of a cluster needs the large store")


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path, SMALL, lambda text: None, no_large)


@pytest.mark.slow
async def test_clients_continue_after_the_leader_is_killed(bench: Bench, tmp_path: Path) -> None:
    (row,) = await outages.killed(bench)
    assert row.value is not None
    assert 0 < row.value.high < 20
    assert len(row.details["trials_s"]) == bench.sizes.kills
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
async def test_an_embedded_node_is_measured_as_leader_and_as_follower(bench: Bench, tmp_path: Path) -> None:
    rows = await embedded.rows(bench)
    assert [row.name for row in rows] == [
        *(shape.name for shape in embedded.SHAPES),
        "cluster-read-leader",
        "cluster-read-follower",
    ]
    for row in rows:
        assert row.value is not None
        assert row.value.low > 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
async def test_the_comparison_reports_missing_products(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comparison, "find_server", lambda: None)
    monkeypatch.setattr(etcd, "binary", lambda: None)
    assert ["not installed" in str(row.problem) for row in await comparison.appends(bench)] == [True] * 5
    assert list(tmp_path.iterdir()) == []
