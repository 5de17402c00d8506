"""Measures acknowledgements per second, and the journal bytes that each one costs."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Final, Literal, NamedTuple

from shoal.config import Config
from shoal.node.node import Node
from shoal.store.local import LocalStore
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import Load
from shoal_host.bench.harness.probe import mean_disk, probe_disk
from shoal_host.bench.harness.rows import Row, Spread, percentile
from shoal_host.bench.harness.workload import fill
from shoal_host.bench.scenarios.writes import Phase, rate_row


class Mode(NamedTuple):
    """A way to acknowledge events. `size` is the number of events in each call."""

    name: str
    what: str
    subscriptions: int = 1
    size: int = 1
    durability: Literal["durable", "lazy"] = "durable"


MODES: Final = (
    Mode("subscription-acks", "1 consumer, each event acked alone"),
    Mode("subscription-acks-64", "64 subscriptions, each event acked alone", subscriptions=64),
    Mode("subscription-acks-100", "1 consumer, 100 events an ack", size=100),
    Mode("subscription-acks-lazy", "1 consumer, each event acked alone, lazy durability", durability="lazy"),
)
_EVENTS: Final = 20_000
_PULL: Final = 1_000
_MIN_CALLS: Final = 20
"""The least number of acks to time, even if the time is up. With fewer, the final flush would outweigh the acks."""


async def acks(bench: Bench) -> list[Row]:
    """Measure acks in four modes: singly, on 64 subscriptions at once, in batches, and with delayed persistence."""
    found = await bench.run_phases(
        list[tuple[Phase, float]], ack_phase, bench.sizes.ack_s, bench.sizes.probe_s / 2
    )
    rows = []
    for mode, results in zip(MODES, zip(*found, strict=True), strict=True):
        phases, written = zip(*results, strict=True)
        rows.append(
            rate_row(mode.name, mode.what, list(phases), "acks/s", journal_bytes_per_ack=Spread.of(written))
        )
    return rows


async def ack_phase(directory: str, seconds: float, probe_s: float) -> list[tuple[Phase, float]]:
    """Benchmark acknowledgements for `seconds` in each of `MODES`. Runs in a child process.

    For each mode, returns the measurements and the journal bytes written per ack.
    """
    place = Path(directory)
    results = []
    async with await Node.open(Config(data_dir=place / "data")) as node:
        store = node.store("main")
        await fill(store, "stream", _EVENTS)
        for mode in MODES:
            names = [f"{mode.name}-{number}" for number in range(mode.subscriptions)]
            for name in names:
                await store.subscriptions.create("all", None, name, ack_durability=mode.durability)
            before = probe_disk(place, probe_s)
            already = node.stats()["journal_bytes_total"]
            took = await _ack_all(store, names, mode.size, seconds)
            if mode.durability == "lazy":  # send one durable ack, to flush the buffered lazy acks
                await store.subscriptions.update(names[0], ack_durability="durable")
                await store.subscriptions.ack_through(names[0], 0)
            acked = len(took) * mode.size
            # The consumers run at the same time, so each has spent `sum(took) / len(names)` seconds on its acks.
            load = Load(
                len(took), acked * len(names) / sum(took), percentile(took, 50), percentile(took, 99), 0
            )
            written = (node.stats()["journal_bytes_total"] - already) / acked
            results.append((Phase(load, mean_disk(before, probe_disk(place, probe_s))), written))
    return results


async def _ack_all(store: LocalStore, names: list[str], size: int, seconds: float) -> list[float]:
    """Return the latency of each ack call. All consumers pull their first events before any ack is timed."""
    leased = [await _leases(store, name) for name in names]
    end = time.perf_counter() + seconds
    took: list[float] = []

    def is_enough() -> bool:
        return len(took) >= _MIN_CALLS and time.perf_counter() >= end

    async def ack(name: str, leases: list[str]) -> None:
        while leases and not is_enough():
            for start in range(0, len(leases), size):
                began = time.perf_counter()
                await store.subscriptions.ack_leases(name, leases[start : start + size])
                took.append(time.perf_counter() - began)
                if is_enough():
                    return
            leases = await _leases(store, name)

    await asyncio.gather(*map(ack, names, leased))
    return took


async def _leases(store: LocalStore, name: str) -> list[str]:
    return [event.lease for event in await store.subscriptions.pull(name, _PULL)]
