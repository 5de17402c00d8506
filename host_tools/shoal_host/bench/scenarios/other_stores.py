"""Runs shoal's append workloads on other pip-installable stores: `eventsourcing` on SQLite, and `umadb`.

As in shoal, every append is durable and checks the expected version. Both APIs block, so each writer has a thread.
`eventsourcing` gets a single connection, which is fastest because more would only wait for SQLite's lock.
"""

from __future__ import annotations

import contextlib
import gc
import sys
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from itertools import count as counting
from pathlib import Path
from typing import Any, Final

import shoal
from shoal.base.extras import install_command
from shoal.storage.dependencies import Dependencies
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import WARM_UP_S, append_for
from shoal_host.bench.harness.processes import program
from shoal_host.bench.harness.rows import Row, compared
from shoal_host.bench.harness.workload import COMMON_TYPE, payload_json, shape_label
from shoal_host.lab.faulty_files import DiskFaults, FaultyFiles
from shoal_host.local.cluster_layout import free_port

_SHAPES: Final = ((1, 1, 0), (64, 1, 0), (1, 100, 0), (1, 1, 5))
"""The workloads: writers, events per append, and ms added to each sync."""
_SERVE_UMADB: Final = "from umadb.umadb_server_cli import main; main()"

Append = Callable[[int], None]
"""Appends the given number of events to one writer's stream, and returns when they are durable."""


async def others(bench: Bench) -> list[Row]:
    """Measure the same durable appends in shoal and in other stores, alternating between them."""
    rows = []
    for writers, batch, sync_ms in _SHAPES:
        arguments = (bench.sizes.phase_s, writers, batch, sync_ms)
        peers = _PEERS[:1] if sync_ms else _PEERS
        jobs = [shoal_rate, *(job for package, _, job in peers if find_spec(package))]
        phases = [
            {job: await bench.run_job(float, job, *arguments) for job in jobs}
            for _ in range(bench.sizes.phases)
        ]
        what = shape_label(writers, batch) + (f", {sync_ms} ms more per sync" if sync_ms else "")
        for package, against, job in peers:
            name = f"peers-{package}-{writers}x{batch}{'-slow-sync' if sync_ms else ''}"
            if job in jobs:
                pairs = [(each[shoal_rate], each[job]) for each in phases]
                rows.append(compared(name, what, "events/s", pairs, against))
            else:
                rows.append(Row(name, what, problem=missing(package)))
    return rows


def missing(*packages: str) -> str | None:
    """Return what to install if one of the packages is missing."""
    absent = [each for each in packages if not find_spec(each)]
    return f"{absent[0]} is not installed; {install_command('bench')}" if absent else None


async def shoal_rate(directory: str, seconds: float, writers: int, batch: int, sync_ms: int) -> float:
    """Measure the append rate of a new store, with each journal sync delayed by `sync_ms`.

    Runs in a child process.
    """
    faults = DiskFaults(sync_delay_ms=sync_ms)
    means = Dependencies(files=FaultyFiles(lambda: faults)) if sync_ms else Dependencies()
    async with shoal.open(data_dir=Path(directory), means=means) as store:
        done = await append_for(store, seconds, writers, batch, "stream")
    if done.p50_s * 1000 < sync_ms:
        raise RuntimeError("appends were acknowledged before the delayed sync had finished")
    return done.rate


def _threads_rate(appends: list[Append], batch: int, seconds: float) -> float:
    """Run each writer on its own thread, and return the total events per second after a warm-up.

    An exception in a writer is propagated.
    """

    def write(append: Append, end: float) -> int:
        events = 0
        while time.perf_counter() < end or not events:
            append(batch)
            events += batch
        return events

    with ThreadPoolExecutor(len(appends)) as threads:
        for duration_s in (min(WARM_UP_S, seconds), seconds):
            gc.collect()
            began = time.perf_counter()
            events = sum(threads.map(write, appends, [began + duration_s] * len(appends)))
        return events / (time.perf_counter() - began)


def eventsourcing_rate(directory: str, seconds: float, writers: int, batch: int, sync_ms: int) -> float:
    """Append with eventsourcing's SQLite recorder, which uses WAL and synchronous=FULL. Runs in a child process."""
    from eventsourcing.sqlite import SQLiteApplicationRecorder, SQLiteDatastore

    store = SQLiteDatastore(f"{directory}/events.db", pool_size=1, max_overflow=0, pool_timeout=60)
    recorder = SQLiteApplicationRecorder(store)
    recorder.create_table()
    require_syncs(store)
    with contextlib.closing(store):
        return _threads_rate(
            [_eventsourcing_writer(recorder, sync_ms) for _ in range(writers)], batch, seconds
        )


def require_syncs(store: Any) -> None:
    """Raise RuntimeError unless a datastore of eventsourcing is as durable as shoal."""
    with store.transaction(commit=False) as cursor:
        cursor.execute("PRAGMA synchronous")
        # The value 2 is FULL, which syncs every commit.
        if cursor.fetchone()[0] < 2:
            raise RuntimeError("eventsourcing's SQLite does not sync its commits here: nothing to compare")


def _eventsourcing_writer(recorder: Any, sync_ms: int) -> Append:
    from eventsourcing.persistence import StoredEvent

    stream = uuid.uuid4()
    version = 0

    def append(count: int) -> None:
        nonlocal version
        recorder.insert_events(
            [StoredEvent(stream, at, COMMON_TYPE, payload_json(at)) for at in range(version, version + count)]
        )
        version += count
        # Simulate a slow disk by sleeping once per SQLite commit, because Python cannot delay SQLite's own fsync. WAL
        # checkpoints are not slowed down, either for this store or for shoal.
        if sync_ms:
            time.sleep(sync_ms / 1000)

    return append


async def umadb_rate(directory: str, seconds: float, writers: int, batch: int, _sync_ms: int) -> float:
    """Append to UmaDB with one client per writer. The server syncs before it responds. Runs in a child process."""
    from umadb import Client

    port = free_port()
    arguments = ["-c", _SERVE_UMADB, "--listen", f"127.0.0.1:{port}", "--db-path", f"{directory}/uma.db"]
    async with program([sys.executable, *arguments], port, Path(directory, "log")):
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(Client(f"http://127.0.0.1:{port}")) for _ in range(writers)]
            appends = [_umadb_writer(client, f"stream-{number}") for number, client in enumerate(clients)]
            return _threads_rate(appends, batch, seconds)


def _umadb_writer(client: Any, stream_id: str) -> Append:
    import umadb

    mine = umadb.Query([umadb.QueryItem(tags=[stream_id])])
    numbers = counting()
    position: int | None = None

    def append(count: int) -> None:
        nonlocal position
        events = [
            umadb.Event(COMMON_TYPE, payload_json(next(numbers)), tags=[stream_id], uuid=uuid.uuid4())
            for _ in range(count)
        ]
        position = client.append(events, umadb.AppendCondition(mine, position))

    return append


_PEERS: Final[tuple[tuple[str, str, Callable[..., Any]], ...]] = (
    ("eventsourcing", "eventsourcing on SQLite", eventsourcing_rate),
    ("umadb", "UmaDB, client and server", umadb_rate),
)
"""The package, label and benchmark function of each event store that shoal is compared with.

A slow disk can be simulated only for the first of these stores.
"""
