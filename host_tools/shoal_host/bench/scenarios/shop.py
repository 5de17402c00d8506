"""Measures a shop's commands: each order is a short stream with a random name, and is placed, paid and shipped.

Every store first gets the same number of earlier orders, and is closed. Its bytes are then counted from its next start
to its end, so that they include what it had put off.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from dataclasses import dataclass
from functools import cache, partial
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import UUID, uuid4

import psutil

import shoal
from shoal.types import NO_STREAM, Event, NewEvent, StreamWrite
from shoal_host.bench.harness import postgresql
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import shoald
from shoal_host.bench.harness.rows import Row, check_count, compared, timed
from shoal_host.bench.scenarios.other_stores import missing, require_syncs
from shoal_host.lab.proxy import Direction, Proxy

_STEPS: Final = ("placed", "paid", "shipped")
_WORKERS: Final = (1, 32)
_BATCH: Final = 100
_CENTS: Final = 1_250
ROUND_TRIP_MS: Final = 2


class Result(NamedTuple):
    """The commands per second for each number in `_WORKERS`, and the bytes passed to the kernel for each command."""

    rates: list[float]
    written: float
    lan_rate: float | None = None
    """The commands per second of one worker, whose server is `ROUND_TRIP_MS` away."""


class _Shop(NamedTuple):
    """An open store. `fill` stores `_BATCH` finished orders. `serve` takes the numbers of orders and of workers."""

    fill: Callable[[], Awaitable[object]]
    serve: Callable[[int, int], Awaitable[object]]


async def rows(bench: Bench) -> list[Row]:
    """Compare an embedded store with eventsourcing on SQLite, and a node with eventsourcing on PostgreSQL."""
    rivals = {on_sqlite: ("SQLite", embedded, "embedded"), on_postgresql: ("PostgreSQL", over_http, "HTTP")}
    problems = {
        on_sqlite: missing("eventsourcing"),
        on_postgresql: missing("eventsourcing", "psycopg_pool")
        if postgresql.initdb()
        else postgresql.MISSING,
    }
    jobs = [embedded, ascending, over_http, *(job for job in rivals if not problems[job])]
    sizes = (bench.sizes.earlier_orders, bench.sizes.latency_events)
    phases = [
        {job: await bench.run_job(Result, job, *sizes) for job in jobs} for _ in range(bench.sizes.phases)
    ]
    found = []
    for rival, (database, ours, how) in rivals.items():
        name = f"shop-{database.lower()}"
        against = f"eventsourcing on {database}"
        if problems[rival]:
            found.append(Row(name, f"a shop, compared with {against}", problem=problems[rival]))
            continue
        for at, workers in enumerate(_WORKERS):
            pairs = [(each[ours].rates[at], each[rival].rates[at]) for each in phases]
            what = f"a shop's commands, {how}, {workers} at a time"
            found.append(compared(f"{name}-{workers}", what, "commands/s", pairs, against))
        if lan := [
            (rate, far) for each in phases if (rate := each[ours].lan_rate) and (far := each[rival].lan_rate)
        ]:
            what = f"a shop's commands, {how}, 1 at a time, with a round trip of {ROUND_TRIP_MS} ms"
            found.append(compared(f"{name}-lan", what, "commands/s", lan, against))
        # A node writes the same files as an embedded store, but its count would include its responses.
        pairs = [(each[embedded].written, each[rival].written) for each in phases]
        found.append(compared(f"{name}-bytes", "written for each command", "bytes", pairs, against))
    pairs = [(each[ascending].written, each[embedded].written) for each in phases]
    return [
        *found,
        compared("shop-ascending-bytes", "the same with ascending ids", "bytes", pairs, "random ids"),
    ]


async def _measure(
    opened: Callable[[], AbstractAsyncContextManager[_Shop]], earlier: int, orders: int
) -> Result:
    async with opened() as shop:
        for _ in range(earlier // _BATCH):
            await shop.fill()
    commands = orders * len(_STEPS)
    before = psutil.Process().io_counters().write_chars  # This includes a server once it has ended.
    async with opened() as shop:
        rates = [commands / await timed(shop.serve(orders, workers)) for workers in _WORKERS]
    return Result(rates, (psutil.Process().io_counters().write_chars - before) / (commands * len(_WORKERS)))


async def _measure_server(
    served: Callable[[], AbstractAsyncContextManager[int]],
    connected: Callable[[int], AbstractAsyncContextManager[_Shop]],
    earlier: int,
    orders: int,
) -> Result:
    """Measure on loopback, and then as on a LAN. `served` yields the server's port, which `connected` takes."""

    @asynccontextmanager
    async def opened() -> AsyncIterator[_Shop]:
        async with served() as port, connected(port) as shop:
            yield shop

    result = await _measure(opened, earlier, orders)
    async with served() as port, _delayed(port) as far_port, connected(far_port) as shop:
        await shop.serve(1, 1)  # Connecting takes round trips too.
        return result._replace(lan_rate=orders * len(_STEPS) / await timed(shop.serve(orders, 1)))


@asynccontextmanager
async def _delayed(port: int) -> AsyncIterator[int]:
    """Yield a port that leads to `port`, and adds `ROUND_TRIP_MS` to each round trip."""
    back = Direction()
    back.delay_s = (
        ROUND_TRIP_MS / 1_000
    )  # One way takes it all, because each wait is rounded up to a millisecond.
    proxy = Proxy("127.0.0.1", port, Direction(), back)
    await proxy.start()
    try:
        yield int(proxy.address.rpartition(":")[2])
    finally:
        await proxy.close()


# -- shoal ---------------------------------------------------------------------------------------


@dataclass
class _Order:
    steps: int = 0
    cents: int = 0

    def apply(self, event: Event) -> None:
        self.steps += 1
        self.cents = event.data["cents"]


async def embedded(directory: str, earlier: int, orders: int, new_id: Callable[[], UUID] = uuid4) -> Result:
    """Measure a store in this process. Runs in a child process."""

    @asynccontextmanager
    async def opened() -> AsyncIterator[_Shop]:
        async with shoal.open(data_dir=directory) as store:
            yield _our_shop(store, new_id)

    return await _measure(opened, earlier, orders)


async def ascending(directory: str, earlier: int, orders: int) -> Result:
    """Like `embedded`, with names and ids that ascend as those of UUIDv7 do."""
    numbers = count()
    # The counter goes into the top 48 bits, where UUIDv7 has its timestamp.
    return await embedded(directory, earlier, orders, lambda: UUID(int=next(numbers) << 80, version=4))


async def over_http(directory: str, earlier: int, orders: int) -> Result:
    """Measure a node. Runs in a child process."""

    @asynccontextmanager
    async def served() -> AsyncIterator[int]:
        async with shoald(Path(directory, "data")) as node:
            yield node.port

    @asynccontextmanager
    async def connected(port: int) -> AsyncIterator[_Shop]:
        async with shoal.connect(f"http://127.0.0.1:{port}", timeout_ms=60_000) as store:
            yield _our_shop(store, uuid4)

    return await _measure_server(served, connected, earlier, orders)


def _our_shop(store: shoal.Store, new_id: Callable[[], UUID]) -> _Shop:
    def finished_order() -> StreamWrite:
        events = [NewEvent(step, {"cents": _CENTS}, event_id=str(new_id())) for step in _STEPS]
        return StreamWrite(f"order-{new_id()}", NO_STREAM, events)

    def next_step(order: _Order) -> list[NewEvent]:
        return [NewEvent(_STEPS[order.steps], {"cents": _CENTS})]

    async def work(names: Iterator[str]) -> None:
        for name in names:
            for _ in _STEPS:
                appended = await store.decide(name, _Order, next_step, command_id=new_id())
            check_count("stored", appended.version + 1, len(_STEPS))

    async def serve(orders: int, workers: int) -> None:
        names = (f"order-{new_id()}" for _ in range(orders))
        await asyncio.gather(*(work(names) for _ in range(workers)))

    return _Shop(lambda: store.streams.append_many([finished_order() for _ in range(_BATCH)]), serve)


# -- eventsourcing -------------------------------------------------------------------------------


async def on_sqlite(directory: str, earlier: int, orders: int) -> Result:
    """Measure eventsourcing on SQLite. Runs in a child process."""

    @asynccontextmanager
    async def opened() -> AsyncIterator[_Shop]:
        with closing(_application("sqlite", dbname=f"{directory}/events.db", lock_timeout=60)) as app:
            require_syncs(app.recorder.datastore)
            yield _their_shop(app)

    return await _measure(opened, earlier, orders)


async def on_postgresql(directory: str, earlier: int, orders: int) -> Result:
    """Measure eventsourcing on PostgreSQL. Runs in a child process."""
    login = {"dbname": "postgres", "host": "127.0.0.1", "user": postgresql.USER, "password": "unused"}

    @asynccontextmanager
    async def connected(port: int) -> AsyncIterator[_Shop]:
        # Connecting blocks, and the event loop must meanwhile run the proxy.
        app = await asyncio.to_thread(_application, "postgres", port=port, connect_timeout=60, **login)
        with closing(app):
            yield _their_shop(app)

    async with postgresql.new_data(directory) as data:
        return await _measure_server(partial(postgresql.server, data, directory), connected, earlier, orders)


def _application(module: str, **settings: object) -> Any:
    from eventsourcing.application import Application

    named = {f"{module}_{name}".upper(): str(value) for name, value in settings.items()}
    return Application(env={"PERSISTENCE_MODULE": f"eventsourcing.{module}", **named})


@cache
def _their_order() -> Any:
    from eventsourcing.domain import Aggregate, event
    from eventsourcing.utils import get_topic, register_topic

    class Order(Aggregate):
        def __init__(self, cents: int) -> None:
            self.cents = cents

        @event("Advanced")
        def advance(self, cents: int) -> None:
            self.cents = cents

    register_topic(get_topic(Order), Order)  # eventsourcing cannot import a local class
    return Order


def _their_shop(app: Any) -> _Shop:
    """Build the shop on an application of eventsourcing. Its API blocks, so each worker has a thread."""
    place = partial(_their_order(), _CENTS)

    def fill() -> None:
        batch = [place() for _ in range(_BATCH)]
        for order in batch * (len(_STEPS) - 1):
            order.advance(_CENTS)
        app.save(*batch)

    def work(_number: int) -> int:
        app.save(order := place())
        for _ in _STEPS[1:]:
            order = app.repository.get(order.id)
            order.advance(_CENTS)
            app.save(order)
        return int(order.version)

    def serve(orders: int, workers: int) -> None:
        with ThreadPoolExecutor(workers) as threads:
            check_count("stored", sum(threads.map(work, range(orders))), orders * len(_STEPS))

    return _Shop(
        partial(asyncio.to_thread, fill), lambda orders, workers: asyncio.to_thread(serve, orders, workers)
    )
