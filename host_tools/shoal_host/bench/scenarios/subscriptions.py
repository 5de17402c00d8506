"""Measures delivery to consumers of an embedded store: the latency of new events, and catch-up throughput."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

import shoal
from shoal.store.local import LocalStore
from shoal.types import ANY_VERSION, NO_STREAM, SubscriptionType
from shoal_host.bench.harness.bench import PHASES, Bench
from shoal_host.bench.harness.probe import mean_disk, probe_disk
from shoal_host.bench.harness.processes import call
from shoal_host.bench.harness.rows import (
    Row,
    Spread,
    check_count,
    compared,
    latency_details,
    percentile,
    timed,
)
from shoal_host.bench.harness.workload import COMMON_TYPE, new_events

_WARM_UP: Final = 50
_PAGE: Final = 1_000
_BLOCK: Final = 1_000
_KINDS: Final = 100
"""The number of streams in the catch-up benchmark, and also the number of event types besides `COMMON_TYPE`."""
_OF_EACH: Final = 25
"""Of the concurrent consumers, this many follow one stream each, and as many follow one event type each."""


class Latency(msgspec.Struct, frozen=True):
    """The latencies of delivery, append, ack and disk sync, measured in one repetition of the benchmark."""

    p50_s: float
    p99_s: float
    append_p50_s: float
    ack_p50_s: float
    disk_p50_s: float


async def latency(bench: Bench) -> list[Row]:
    """Measure the time from an append until a waiting consumer's iterator yields the event."""
    sizes = bench.sizes
    found = await bench.run_phases(Latency, latency_phase, sizes.latency_events, sizes.probe_s)
    pairs = [(phase.p50_s * 1000, phase.disk_p50_s * 1000) for phase in found]
    details = latency_details(found) | {
        "append_p50_ms": Spread.of(phase.append_p50_s * 1000 for phase in found),
        "ack_p50_ms": Spread.of(phase.ack_p50_s * 1000 for phase in found),
    }
    what = f"append to delivery, 1 consumer that acks, {sizes.latency_events:,} events: p50"
    return [compared("subscription-latency", what, "ms", pairs, "fdatasync p50, ms", **details)]


async def latency_phase(directory: str, events: int, probe_s: float) -> Latency:
    """Append single events, each after the previous one has been delivered and acked. Runs in a child process."""
    place = Path(directory)
    async with shoal.open(data_dir=place / "data") as store:
        await _delivered_s(store, "warm", _WARM_UP)
        before = probe_disk(place, probe_s)
        arrived, appended, acked = await _delivered_s(store, "stream", events)
        disk = mean_disk(before, probe_disk(place, probe_s))
    append_s = percentile(appended, 50)
    ack_s = percentile(acked, 50)
    return Latency(percentile(arrived, 50), percentile(arrived, 99), append_s, ack_s, disk.p50_s)


async def _delivered_s(
    store: LocalStore, stream_id: str, events: int
) -> tuple[list[float], list[float], list[float]]:
    """Append and consume events one at a time. Returns the delivery, append and ack latencies in seconds."""
    arrived: list[float] = []
    acked: list[float] = []
    free = asyncio.Semaphore(0)

    async def consume() -> None:
        async with store.subscriptions.subscribe("stream", stream_id, stream_id) as consumer:
            free.release()
            async for event in consumer:
                arrived.append(time.perf_counter())
                await consumer.ack(event)
                acked.append(time.perf_counter() - arrived[-1])
                if len(acked) == events:
                    return
                free.release()

    began: list[float] = []
    appended: list[float] = []
    version = NO_STREAM
    async with asyncio.TaskGroup() as group:
        group.create_task(consume())
        for number in range(events):
            await free.acquire()
            await asyncio.sleep(0)  # let the consumer start waiting before the append begins
            began.append(time.perf_counter())
            version = await store.streams.append(stream_id, int(version), new_events(number, 1))
            appended.append(time.perf_counter() - began[-1])
    return [at - start for start, at in zip(began, arrived, strict=True)], appended, acked


class Selection(NamedTuple):
    """What one subscription selects, and how many events it gets. If `blocked`, its first stream is parked."""

    type: SubscriptionType
    selector: Any
    events: int
    blocked: bool = False


async def catch_up(bench: Bench) -> list[Row]:
    """Measure how fast one consumer, and fifty concurrent consumers, catch up with a full store."""
    events = bench.sizes.catch_up_events
    with bench.scratch("catch-up") as directory:
        await call(type(None), fill_kinds, str(directory), events)
        phases = await call(list[list[float]], catch_up_phases, str(directory), events)

    def row(name: str, what: str, column: int) -> Row:
        pairs = [(phase[column], phase[0]) for phase in phases]
        return compared(f"subscription-catch-up{name}", what, "events/s", pairs, "read_all in pages of 1,000")

    return [
        row("", f"1 consumer of all {events:,} events, each acked", 1),
        row("-type", f"1 consumer of a type, {events // 2:,} events of {events:,}, each acked", 2),
        row(
            "-50", f"{2 * _OF_EACH} consumers at once, of {_OF_EACH} streams and {_OF_EACH} types: the sum", 3
        ),
        compared(
            "subscription-catch-up-parked",
            f"1 ordered consumer of all events, while 1 of {_KINDS} streams is parked",
            "events/s",
            [(phase[4], phase[1]) for phase in phases],
            "the consumer of all events",
        ),
    ]


async def fill_kinds(directory: str, events: int) -> None:
    """Append `events` events, spread over `_KINDS` streams. Runs in a child process.

    Every other event has the type `COMMON_TYPE`. The rest cycle through `_KINDS` different types.
    """
    size = min(_BLOCK, events // _KINDS)
    async with shoal.open(data_dir=Path(directory)) as store:
        for start in range(0, events, size):
            block = [new_events(at, 1, type_at(at))[0] for at in range(start, start + size)]
            await store.streams.append(f"stream-{start // size % _KINDS}", ANY_VERSION, block)


def type_at(position: int) -> str:
    """Return the type that `fill_kinds` gives to the event at `position`."""
    return f"type-{position // 2 % _KINDS}" if position % 2 else COMMON_TYPE


def _selections(events: int) -> list[Selection]:
    streams = [Selection("stream", f"stream-{number}", events // _KINDS) for number in range(_OF_EACH)]
    return streams + [Selection("event_type", f"type-{n}", events // _KINDS // 2) for n in range(_OF_EACH)]


async def catch_up_phases(directory: str, events: int) -> list[list[float]]:
    """Measure plain reads and four kinds of subscription, `PHASES` times. Runs in a child process.

    Return one list of rates for each repetition.
    """
    kinds = (
        [Selection("all", None, events)],
        [Selection("event_type", COMMON_TYPE, events // 2)],
        _selections(events),
        [Selection("all", None, events - events // _KINDS, blocked=True)],
    )
    async with shoal.open(data_dir=Path(directory)) as store:
        await _pages_rate(store, events)
        return [
            [await _pages_rate(store, events)]
            + [await _delivered_rate(store, kind, f"s{phase}-{at}") for at, kind in enumerate(kinds)]
            for phase in range(PHASES)
        ]


async def _pages_rate(store: LocalStore, events: int) -> float:
    began = time.perf_counter()
    seen = 0
    while page := await store.streams.read_all(seen, _PAGE):
        seen += len(page)
    check_count("read", seen, events)
    return seen / (time.perf_counter() - began)


async def _delivered_rate(store: LocalStore, selections: list[Selection], prefix: str) -> float:
    """Return the combined delivery rate of all subscriptions in events per second, up to the last durable ack."""
    consumers = (_consume(store, each, f"{prefix}-{number}") for number, each in enumerate(selections))
    return sum(each.events for each in selections) / await timed(asyncio.gather(*consumers))


async def _consume(store: LocalStore, selection: Selection, name: str) -> None:
    seen = 0
    subscriptions = store.subscriptions
    if selection.blocked:
        await subscriptions.create(selection.type, selection.selector, name, ordered=True)
        await subscriptions.nack(name, [each.lease for each in await subscriptions.pull(name, 1)], "park")
        await subscriptions.leave(name, "default")
    async with subscriptions.subscribe(selection.type, selection.selector, name) as consumer:
        async for event in consumer:
            await consumer.ack(event)
            seen += 1
            if seen == selection.events:
                break
    stats = await subscriptions.stats(name)
    if stats.in_flight or stats.delivered != seen + selection.blocked or stats.redeliveries:
        raise RuntimeError(
            f"{name}: {stats.in_flight} events not acked, {stats.delivered} delivered of {seen}"
        )
