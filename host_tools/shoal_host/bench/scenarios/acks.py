"""Measures acknowledgements per second, and the journal bytes that each one costs."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.probe import Disk, mean_disk, probe_disk
from shoal_host.bench.harness.rows import Ratio, Row, Spread, latency_details, percentile
from shoal_host.bench.harness.workload import fill

if TYPE_CHECKING:
    from shoal.node.node import Node
    from shoal.store.local import LocalStore

Mode = Literal["one", "64", "batch", "lazy"]
MODES: Final[dict[Mode, tuple[str, str]]] = {
    "one": ("subscription-acks", "1 consumer, each event acked alone"),
    "64": ("subscription-acks-64", "64 subscriptions, each event acked alone"),
    "batch": ("subscription-acks-100", "1 consumer, 100 events an ack"),
    "lazy": ("subscription-acks-lazy", "1 consumer, each event acked alone, lazy"),
}
_EVENTS: Final = 20_000
_PULL: Final = 1_000
_BATCH: Final = 100


class Acked(msgspec.Struct, frozen=True):
    """The results of one repetition: events acked per second, journal bytes per event, and call latencies."""

    rate: float
    bytes: float
    p50_s: float
    p99_s: float
    disk_rate: float


async def acks(bench: Bench) -> list[Row]:
    """Measure acks sent one at a time, on 64 subscriptions at once, in batches, and with lazy (delayed) persistence."""
    found = await bench.run_phases(dict[Mode, Acked], ack_phase, bench.sizes.ack_s, bench.sizes.probe_s / 2)
    return [_row(mode, [phase[mode] for phase in found]) for mode in MODES]


def _row(mode: Mode, found: list[Acked]) -> Row:
    name, what = MODES[mode]
    ratio = Spread.of(phase.rate / phase.disk_rate for phase in found)
    disk = Spread.of(phase.disk_rate for phase in found)
    details = {
        "journal_bytes_per_ack": Spread.of(phase.bytes for phase in found),
        **latency_details(found),
        "ratio": ratio,
    }
    against = Ratio(ratio.median, "fdatasync rate", disk.median)
    return Row(name, what, "acks/s", Spread.of(phase.rate for phase in found), against, details=details)


async def ack_phase(directory: str, seconds: float, probe_s: float) -> dict[Mode, Acked]:
    """Ack in each mode for `seconds` in one store, and probe the disk before and after each mode.

    Runs in a child process.
    """
    from shoal.config import Config
    from shoal.node.node import Node

    place = Path(directory)
    result: dict[Mode, Acked] = {}
    async with await Node.open(Config(data_dir=place / "data")) as node:
        await fill(node.store("main"), "stream", _EVENTS)
        before = probe_disk(place, probe_s)
        for mode in MODES:
            took, written = await _ack(node, mode, seconds)
            after = probe_disk(place, probe_s)
            result[mode] = _acked(mode, took, written, mean_disk(before, after))
            before = after
    return result


def _acked(mode: Mode, took: list[float], written: float, disk: Disk) -> Acked:
    settled = len(took) * _size(mode)
    rate = settled / (sum(took) / _subscriptions(mode))
    return Acked(rate, written / settled, percentile(took, 50), percentile(took, 99), disk.rate)


def _size(mode: Mode) -> int:
    return _BATCH if mode == "batch" else 1


def _subscriptions(mode: Mode) -> int:
    return 64 if mode == "64" else 1


async def _ack(node: Node, mode: Mode, seconds: float) -> tuple[list[float], float]:
    """Ack events in `mode`. Return each call's latency, and the journal's growth once all acks are persisted."""
    store = node.store("main")
    names = [f"acks-{mode}-{number}" for number in range(_subscriptions(mode))]
    for name in names:
        durability = "lazy" if mode == "lazy" else "durable"
        await store.subscriptions.create("all", None, name, ack_durability=durability)
    already = node.stats()["journal_bytes_total"]
    took = await _ack_all(store, names, _size(mode), seconds)
    if mode == "lazy":
        await _flush_acks(store, names[0])
    return took, node.stats()["journal_bytes_total"] - already


async def _ack_all(store: LocalStore, names: list[str], size: int, seconds: float) -> list[float]:
    """Return the latency of each ack call. All consumers pull their first events before any ack is timed."""
    leased = [await _leases(store, name) for name in names]
    end = time.perf_counter() + seconds
    took: list[float] = []

    async def ack(name: str, leases: list[str]) -> None:
        while leases and (time.perf_counter() < end or not took):
            for start in range(0, len(leases), size):
                began = time.perf_counter()
                await store.subscriptions.ack_leases(name, leases[start : start + size])
                now = time.perf_counter()
                took.append(now - began)
                if now >= end:
                    return
            leases = await _leases(store, name)

    await asyncio.gather(*map(ack, names, leased))
    return took


async def _leases(store: LocalStore, name: str) -> list[str]:
    return [event.lease for event in await store.subscriptions.pull(name, _PULL)]


async def _flush_acks(store: LocalStore, name: str) -> None:
    """Persist a subscription's lazy (buffered) acks by sending one durable ack, which flushes the buffer."""
    await store.subscriptions.update(name, ack_durability="durable")
    await store.subscriptions.ack_through(name, 0)
