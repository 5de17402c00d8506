"""Tests that every benchmark scenario runs to completion, with workloads too small to measure anything."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from shoal_host.bench.catalogue import SCENARIOS
from shoal_host.bench.harness import postgresql
from shoal_host.bench.harness.bench import Bench, Sizes
from shoal_host.bench.report import one_line
from shoal_host.bench.scenarios import connectors, shop
from shoal_host.bench.scenarios.footprint import build_large
from tests.support.released.nodes import previous_release

TINY = Sizes(
    phases=2,
    phase_s=0.05,
    probe_s=0.01,
    large_events=6_000,
    small_events=2_000,
    rare_events=100,
    long_stream_events=2_000,
    long_appends=20,
    read_events=1_000,
    starts=1,
    wear_single=50,
    wear_batched=500,
    slow_s=60,
    gathered_readings=10,
    quiet_s=0.1,
    latency_events=10,
    catch_up_events=1_000,
    push_s=0.2,
    idle_pairs=2,
    ack_s=0.05,
    kills=1,
    pauses=1,
    slow_disk_s=2.0,
    sensor_events=5_000,
    idle_s=0.5,
    year_days=3,
    earlier_orders=100,
)


@pytest.fixture(scope="module")
def bench(pytestconfig: pytest.Config) -> Iterator[Bench]:
    """A `Bench` whose directory is on a real disk. `tmp_path` may be a tmpfs, which has no disk write counters."""
    (build := pytestconfig.rootpath / "build").mkdir(exist_ok=True)
    with TemporaryDirectory(prefix="bench-", dir=build) as directory:
        yield Bench(Path(directory), TINY, lambda _: None, build_large, previous_release())


@pytest.mark.parametrize("name", SCENARIOS)
async def test_a_scenario_measures_all_its_rows(name: str, bench: Bench) -> None:
    rows = await SCENARIOS[name].measure(bench)
    assert rows
    assert [one_line(row) for row in rows if row.problem or row.value is None] == []


@pytest.mark.parametrize("job", [shop.over_http, shop.on_postgresql])
async def test_every_command_of_the_shop_on_a_lan_waits_for_the_network(
    job: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nothing_blocks_the_loop
) -> None:
    nothing_blocks_the_loop.deactivate()  # A job normally has a process to itself.
    monkeypatch.setattr(shop, "ROUND_TRIP_MS", 50)
    assert 1 / (await job(str(tmp_path), 0, 4)).lan_rate >= 0.1
    nothing_blocks_the_loop.activate()


@pytest.mark.parametrize(
    ("name", "finder"),
    [
        ("mqtt-in", (connectors, "mosquitto")),
        ("mqtt-split", (connectors, "mosquitto")),
        ("mqtt-gather", (connectors, "mosquitto")),
        ("output-postgresql", (postgresql, "initdb")),
    ],
)
async def test_a_row_without_its_server_says_what_to_install(
    name: str, finder: tuple, bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*finder, lambda: None)
    [row] = await SCENARIOS[name].measure(bench)
    assert "apt install" in one_line(row)
