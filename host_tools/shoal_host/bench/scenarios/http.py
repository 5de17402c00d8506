"""Compares appends over HTTP with a baseline: a bare aiohttp server that only returns an empty 201."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import WARM_UP_S, WRITERS, Load, load_details, run_load
from shoal_host.bench.harness.processes import call, on_best_loop, program, shoald
from shoal_host.bench.harness.rows import Row, compared
from shoal_host.local.cluster_layout import free_port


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
    empty_port = free_port()
    seconds = bench.sizes.phase_s
    serve = [sys.executable, "-m", "shoal_host.bench.job", __name__, "serve_empty", f"[{empty_port}]"]
    with bench.scratch("http") as directory:
        async with shoald(directory / "data") as node, program(serve, empty_port, directory / "empty.log"):
            ports = (node.port, empty_port)
            _warm_up, *found = [
                [await call(Load, run_load, [port], WRITERS, duration_s, f"stream-{phase}") for port in ports]
                for phase, duration_s in enumerate([min(WARM_UP_S, seconds)] + [seconds] * bench.sizes.phases)
            ]
    pairs = [(ours.rate, empty.rate) for ours, empty in found]
    ours, empty = map(load_details, zip(*found, strict=True))
    what = "HTTP, 64 keep-alive connections, 1 event"
    against = "aiohttp returning an empty 201"
    return [compared("http", what, "events/s", pairs, against, **ours, baseline=empty)]
