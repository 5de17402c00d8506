"""Measures what ordinary programs do: consuming without `await`, and deciding on the state of a stream."""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

import shoal
import shoal.sync
from shoal.types import Delivered, Event, EventFilter
from shoal_host.bench.harness.bench import PHASES, Bench
from shoal_host.bench.harness.rows import Row, check_count, compared
from shoal_host.bench.harness.workload import fill, new_events, payload
from shoal_host.bench.scenarios.other_stores import missing, require_syncs

_HISTORY: Final = 20


async def blocking(bench: Bench) -> list[Row]:
    """Measure the CPU time of blocking consumers and tails."""
    phases = await bench.run_job(list[list[float]], blocking_phases, bench.sizes.read_events)
    kinds = {"iterate": "iterating and acking", "run": "consumer.run", "tail": "a tail"}
    return [
        compared(
            f"blocking-{name}",
            f"shoal.sync, {what}: CPU time",
            "µs/event",
            [(phase[column], phase[0]) for phase in phases],
            "reading the same events",
        )
        for column, (name, what) in enumerate(kinds.items(), 1)
    ]


def blocking_phases(directory: str, events: int) -> list[list[float]]:
    """Return each phase's µs per event for reading, iterating, `run` and a tail. Runs in a child process."""

    def spent_us(kind: str, name: str) -> float:
        began = time.process_time()
        check_count("received", _receive(store, kind, name, events), events)
        return (time.process_time() - began) * 1e6 / events

    with shoal.sync.open(data_dir=directory) as store:
        for start in range(0, events, 1_000):
            store.streams.append("s", start - 1, new_events(start, min(1_000, events - start)))
        kinds = ("read", "iterate", "run", "tail")
        return [[spent_us(kind, f"{kind}-{phase}") for kind in kinds] for phase in range(PHASES)]


def _receive(store: shoal.sync.Store, kind: str, name: str, events: int) -> int:
    def handle(event: Delivered) -> None:
        if event.position == events:
            consumer.stop()

    if kind == "read":
        return len(store.streams.read("s", 0, None))
    if kind == "tail":
        with store.streams.tail(EventFilter(), 0) as tail:
            return sum(1 for _ in islice(tail, events))
    with store.subscriptions.subscribe("all", None, name) as consumer:
        if kind == "run":
            consumer.run(handle)
        else:
            for event in islice(consumer, events):
                consumer.ack(event)
    return store.subscriptions.get(name).checkpoint


async def decisions(bench: Bench) -> list[Row]:
    """Measure loading, deciding and appending durably, without snapshots or caches."""
    what = f"load {_HISTORY} events, decide, append"
    if problem := missing("eventsourcing"):
        return [Row("decide", what, problem=problem)]
    pairs = await bench.run_job(list[list[float]], decision_phases, bench.sizes.latency_events)
    return [compared("decide", what, "decisions/s", pairs, "the Application of eventsourcing on SQLite")]


@dataclass
class _Total:
    celsius: float = 0

    def apply(self, event: Event) -> None:
        self.celsius += event.data["celsius"]


async def decision_phases(directory: str, count: int) -> list[list[float]]:
    """Return each phase's rates of shoal and of eventsourcing. Runs in a child process."""
    from eventsourcing.application import Application
    from eventsourcing.domain import Aggregate, event
    from eventsourcing.utils import get_topic, register_topic

    class Total(Aggregate):
        celsius = 0.0

        @event("Measured")
        def measure(self, reading: dict[str, Any]) -> None:
            self.celsius += reading["celsius"]

    register_topic(get_topic(Total), Total)  # eventsourcing cannot import a local class

    def their_rate(path: str) -> float:
        app: Any = Application(env={"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": path})
        with closing(app):
            require_syncs(app.recorder.datastore)
            totals = [Total() for _ in range(count)]
            for total in totals:
                for number in range(1, _HISTORY):  # The first event is its creation.
                    total.measure(payload(number))
            app.save(*totals)
            began = time.perf_counter()
            for total in totals:
                loaded = app.repository.get(total.id)
                loaded.measure(payload(int(loaded.celsius)))
                app.save(loaded)
            return count / (time.perf_counter() - began)

    return [
        [await _our_rate(f"{directory}/{n}", count), their_rate(f"{directory}/{n}.db")] for n in range(PHASES)
    ]


async def _our_rate(directory: str, count: int) -> float:
    async with shoal.open(data_dir=directory) as store:
        for number in range(count):
            await fill(store, f"s-{number}", _HISTORY)
    async with shoal.open(
        data_dir=directory
    ) as store:  # Now the events come from SQLite, and not from memory.
        began = time.perf_counter()
        for number in range(count):
            await store.decide(f"s-{number}", _Total, lambda total: new_events(int(total.celsius), 1))
        return count / (time.perf_counter() - began)
