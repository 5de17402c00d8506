"""Measures how fast a shop's tables are built in SQLite from the events on a node, and with how much memory.

The events are stored as `eventsourcing` stores them, so that its runner reads the same ones. Every reader is a new
process with a blocking client, and decodes each event.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID

import shoal
import shoal.sync
from shoal.projections import Projection, sqlite
from shoal.types import NO_STREAM, CaughtUp, Event, EventFilter, NewEvent, StreamWrite
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import shoald
from shoal_host.bench.harness.rows import Row, check_count, compared
from shoal_host.bench.scenarios.footprint import resident_bytes
from shoal_host.bench.scenarios.other_stores import missing

_ORDERS: Final = EventFilter(stream_pattern="Shop:*")
_TOPIC: Final = "shop:Advanced"
_STEPS: Final = 3
_BATCH: Final = 100
_GROWTH: Final = 10
_THEIR_SHARE: Final = 10
"""The runner of eventsourcing gets only one of this many orders, because it syncs for each event."""
_CREATE: Final = "CREATE TABLE orders (id TEXT PRIMARY KEY, steps INTEGER, cents INTEGER)"
_UPSERT: Final = "INSERT INTO orders VALUES (?, 1, ?) ON CONFLICT DO UPDATE SET steps = steps + 1"
_COUNT: Final = "SELECT sum(steps) FROM orders"


class Built(NamedTuple):
    """The events per second of a first build and of a higher revision, and the peak memory of their process."""

    first: float
    revised: float
    peak_mb: float


async def rows(bench: Bench) -> list[Row]:
    """Compare a build and a rebuild with a tail and with eventsourcing, and the memory for two sizes of a shop."""
    orders = bench.sizes.earlier_orders
    problem = missing("eventsourcing")
    ours = []
    tails = []
    theirs = []
    with bench.scratch("projection") as directory:
        async with shoald(directory / "data") as node:
            await _fill(node.url, range(orders))
            for _ in range(bench.sizes.phases):
                tails.append(await bench.run_job(float, tail, node.url, orders))
                ours.append(await bench.run_job(Built, build, node.url, orders))
                if not problem:
                    theirs.append(await bench.run_job(float, their_runner, node.url, orders // _THEIR_SHARE))
            bench.log(f"projecting {_GROWTH * orders:,} orders")
            await _fill(node.url, range(orders, _GROWTH * orders))
            large = await bench.run_job(Built, build, node.url, _GROWTH * orders)
    first = [each.first for each in ours]
    revised = [each.revised for each in ours]
    runner = "the runner of eventsourcing"
    found = []
    for name, what, rates in (
        ("projection", "a projection built from all events, into SQLite", first),
        ("projection-revised", "a higher revision, which first counts the events", revised),
    ):
        found.append(compared(name, what, "events/s", zip(rates, tails, strict=True), "a plain tail"))
        found.append(
            Row(f"{name}-peer", f"the same, compared with {runner}", problem=problem)
            if problem
            else compared(f"{name}-peer", "the same", "events/s", zip(rates, theirs, strict=True), runner)
        )
    what = f"the peak memory of both with {_GROWTH * orders:,} orders"
    memory = [(large.peak_mb, each.peak_mb) for each in ours]
    return [*found, compared("projection-memory", what, "MB", memory, f"{orders:,} orders")]


async def _fill(url: str, numbers: range) -> None:
    def order(number: int) -> StreamWrite:
        data = {
            "timestamp": {"_type_": "datetime_iso", "_data_": "2026-01-01T00:00:00+00:00"},
            "cents": 1_250,
        }
        events = [
            NewEvent(_TOPIC, data, {"originator_version": step + 1}, ["application:Shop"])
            for step in range(_STEPS)
        ]
        return StreamWrite(f"Shop:{UUID(int=number << 80, version=4)}", NO_STREAM, events)

    async with shoal.connect(url, timeout_ms=60_000) as store:
        for at in range(0, len(numbers), _BATCH):
            await store.streams.append_many([order(number) for number in numbers[at : at + _BATCH]])


def _rate(orders: int, work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return orders * _STEPS / (time.perf_counter() - began)


def tail(_directory: str, url: str, orders: int) -> float:
    """Measure a tail that keeps nothing. Runs in a child process."""

    def read() -> None:
        count = 0
        for event in events:
            if isinstance(event, CaughtUp):
                break
            count += "cents" in event.data
        check_count("read", count, orders * _STEPS)

    with shoal.sync.connect(url, timeout_ms=60_000) as store:
        store.streams.exists("connected")
        with store.streams.tail(_ORDERS, 0) as events:
            return _rate(orders, read)


def build(directory: str, url: str, orders: int) -> Built:
    """Measure `project`. Runs in a child process."""
    transaction = sqlite(Path(directory, "orders.db"))

    def reset(database: Any) -> None:
        database.execute("DROP TABLE IF EXISTS orders")
        database.execute(_CREATE)

    def apply(database: Any, event: Event) -> None:
        database.execute(_UPSERT, (event.stream_id, event.data["cents"]))

    def measure(revision: int) -> float:
        projection = Projection(
            "orders", _ORDERS, transaction=transaction, reset=reset, apply=apply, revision=revision
        )
        rate = _rate(orders, lambda: store.project(projection, timeout_ms=None))
        with transaction() as database:
            check_count("applied", database.execute(_COUNT).fetchone()[0], orders * _STEPS)
        return rate

    with shoal.sync.connect(url, timeout_ms=60_000) as store:
        store.streams.exists("connected")
        return Built(measure(1), measure(2), resident_bytes(os.getpid(), "VmHWM") / 1e6)


def their_runner(directory: str, url: str, orders: int) -> float:
    """Measure eventsourcing's runner, from shoal into SQLite, with its own defaults. Runs in a child process."""
    from eventsourcing import projection as theirs
    from eventsourcing.application import Application
    from eventsourcing.domain import AggregateEvent
    from eventsourcing.sqlite import SQLiteTrackingRecorder
    from eventsourcing.utils import register_topic

    @dataclass(frozen=True)
    class Advanced(AggregateEvent):
        cents: int

    class Shop(Application[UUID]):
        pass

    class View(SQLiteTrackingRecorder):
        def construct_create_table_statements(self) -> list[str]:
            return [*super().construct_create_table_statements(), _CREATE]

        def add(self, event: Advanced, tracking: Any) -> None:
            with self.datastore.transaction(commit=True) as cursor:
                self._insert_tracking(cursor, tracking)
                cursor.execute(_UPSERT, (str(event.originator_id), event.cents))

    class Orders(theirs.Projection[View]):
        def process_event(self, domain_event: Any, tracking: Any) -> None:
            self.view.add(domain_event, tracking)

    register_topic(_TOPIC, Advanced)
    environ = {"SHOP_PERSISTENCE_MODULE": "shoal.adapters.eventsourcing", "SHOAL_URL": url}
    environ |= {
        "ORDERS_PERSISTENCE_MODULE": "eventsourcing.sqlite",
        "SQLITE_DBNAME": f"{directory}/orders.db",
    }
    with theirs.ProjectionRunner(
        application_class=Shop, projection_class=Orders, view_class=View, env=environ
    ) as runner:
        done = runner.view.max_tracking_id("Shop") or 0
        return _rate(orders, lambda: runner.wait(done + orders * _STEPS, timeout=600))
