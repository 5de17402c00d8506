"""A three-node NATS JetStream cluster on loopback, and load on it from the client `nats-py`.

To match shoal's guarantees, the servers sync before they respond (`sync_interval: always`), and each append states the
expected last sequence number of its subject.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import Any, Final

from shoal.errors import ShoalError
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import WRITERS, Load, drive
from shoal_host.bench.harness.processes import JobFailed, on_best_loop
from shoal_host.bench.harness.workload import Append, payload_json
from shoal_host.local.nats_servers import NatsServers

NODES: Final = 3
_STREAM: Final = "bench"
_READY_S: Final = 20.0
_PAUSE_S: Final = 0.1
_STILL_IN_PROCESS: Final = 10164
"""NATS's error code for "still processing this subject's previous message".

NATS can return this error even after it has acknowledged the previous message.
"""
_EXPECTED: Final = "Nats-Expected-Last-Subject-Sequence"


@asynccontextmanager
async def running(bench: Bench) -> AsyncIterator[NatsServers]:
    """Run three servers. Raises JobFailed."""
    with bench.scratch("nats") as directory:
        cluster = NatsServers(directory, NODES)
        try:
            cluster.start()
            await asyncio.to_thread(cluster.wait_ready)
            yield cluster
        except ShoalError as error:
            raise JobFailed(" ".join(str(error).split())) from error
        finally:
            await asyncio.to_thread(cluster.kill)


@asynccontextmanager
async def servers(bench: Bench) -> AsyncIterator[list[int]]:
    """Run three servers, create the stream, and yield their client ports. Raises JobFailed."""
    async with running(bench) as cluster:
        await _make_stream(cluster.servers[0].port)
        yield [server.port for server in cluster.servers]


@asynccontextmanager
async def publisher(port: int) -> AsyncIterator[Append]:
    """Create the NATS stream, and yield a function that publishes one event to it. Raises JobFailed."""
    import nats

    await _make_stream(port)
    async with await nats.connect(f"nats://127.0.0.1:{port}") as client:
        jetstream = client.jetstream(timeout=_READY_S)
        numbers = count()
        yield lambda: jetstream.publish(f"{_STREAM}.plain", payload_json(next(numbers)))


async def _make_stream(port: int) -> None:
    """Create the stream once the servers have elected a leader. Raises JobFailed."""
    import nats

    client = await nats.connect(f"nats://127.0.0.1:{port}")
    jetstream = client.jetstream(timeout=1)
    end = time.monotonic() + _READY_S
    try:
        while True:
            try:
                await jetstream.add_stream(
                    name=_STREAM, subjects=[f"{_STREAM}.>"], num_replicas=NODES, storage="file"
                )
            except (nats.errors.Error, nats.js.errors.Error) as error:  # the servers are not connected yet
                if time.monotonic() > end:
                    raise JobFailed(
                        f"nats-server could not create a stream with {NODES} replicas: {error}"
                    ) from error
                await asyncio.sleep(_PAUSE_S)
            else:
                return
    finally:
        await client.close()


@on_best_loop
async def run_load(ports: list[int], connections: int, seconds: float, prefix: str) -> Load:
    """Spread the writers, each with its own subject, over `connections` clients. Runs in a child process."""
    import nats

    async with AsyncExitStack() as stack:
        clients = []
        for number in range(connections):
            client = await nats.connect(f"nats://127.0.0.1:{ports[number % len(ports)]}")
            stack.push_async_callback(client.close)
            clients.append(client.jetstream(timeout=_READY_S))
        appends = [_writer(clients[at % connections], f"{_STREAM}.{prefix}-{at}") for at in range(WRITERS)]
        return await drive(appends, seconds)


def _writer(jetstream: Any, subject: str) -> Append:
    from nats.js.errors import BadRequestError

    numbers = count()
    last = 0

    async def append() -> None:
        nonlocal last
        data = payload_json(next(numbers))
        headers = {_EXPECTED: str(last)}
        while True:
            try:
                ack = await jetstream.publish(subject, data, headers=headers)
            except BadRequestError as error:
                if error.err_code != _STILL_IN_PROCESS:
                    raise
            else:
                last = ack.seq
                return

    return append
