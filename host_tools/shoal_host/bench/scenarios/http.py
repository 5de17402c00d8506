"""Compares appends over HTTP with a baseline: a bare aiohttp server that only returns an empty 201."""

from __future__ import annotations

import asyncio
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Final

from shoal_host.bench.harness import load
from shoal_host.bench.harness.bench import PHASES, Bench
from shoal_host.bench.harness.probe import probe_disk
from shoal_host.bench.harness.processes import call, on_best_loop, program, shoald
from shoal_host.bench.harness.rows import Ratio, Row, Spread, at_least, latency_details
from shoal_host.local.cluster_layout import free_ports

_CONNECTIONS: Final = 64


def empty_server(directory: Path, port: int) -> AbstractAsyncContextManager[int]:
    """Run a bare aiohttp server on the event loop that shoald uses."""
    command = [sys.executable, "-m", "shoal_host.bench.job", __name__, "serve_empty", f"[{port}]"]
    return program(command, port, directory / "empty.log")


@on_best_loop
async def serve_empty(port: int) -> None:
    """Read the body of each request and respond with an empty 201, until the process is killed.

    Runs in a child process.
    """
    from aiohttp import web

    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        await request.read()
        return web.Response(status=201)

    server_: Any = web.Server(respond, access_log=None)
    listener = await asyncio.get_running_loop().create_server(server_, "127.0.0.1", port)
    await listener.serve_forever()


async def appends(bench: Bench) -> list[Row]:
    """Measure appends over 64 keep-alive connections, with 1 event per request."""
    directory = bench.fresh("http")
    sizes = bench.sizes
    store_port, empty_port = free_ports(2)
    ours: list[load.Load] = []
    empty: list[load.Load] = []
    disk = [probe_disk(directory, sizes.probe_s)]
    async with shoald(directory / "data", store_port), empty_server(directory, empty_port):
        await call(load.Load, load.run_load, [store_port], _CONNECTIONS, 0.3, "warm")
        for phase in range(PHASES):
            for port, found in ((empty_port, empty), (store_port, ours)):
                found.append(
                    await call(
                        load.Load, load.run_load, [port], _CONNECTIONS, sizes.phase_s, f"stream-{phase}"
                    )
                )
            disk.append(probe_disk(directory, sizes.probe_s))
    bench.done_with(directory)
    rate = Spread.of(one.rate for one in ours)
    ratio = Spread.of(one.rate / other.rate for one, other in zip(ours, empty, strict=True))
    against = Spread.of(one.rate for one in empty)
    return [
        Row(
            "http",
            "HTTP, 64 keep-alive connections, 1 event",
            "events/s",
            rate,
            Ratio(ratio.median, "aiohttp returning an empty 201", against.median),
            (at_least("half the rate of bare aiohttp", ratio.median, 0.5),),
            {
                "ratio": ratio,
                "empty_rate": against,
                **latency_details(ours),
                "client_cpu": Spread.of(one.client_cpu for one in ours),
                "client_cpu_empty": Spread.of(one.client_cpu for one in empty),
                "disk_rate": Spread.of(one.rate for one in disk),
            },
        )
    ]
