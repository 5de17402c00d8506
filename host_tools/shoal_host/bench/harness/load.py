"""Load generators. The HTTP generator runs in its own process, so that it does not share the GIL with the server."""

from __future__ import annotations

import asyncio
import gc
import gzip
import re
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import cycle
from typing import Any, Final

import msgspec

from shoal.base.futures import fail
from shoal.store.api import Store
from shoal.types import ANY_VERSION
from shoal_host.bench.harness.processes import on_best_loop
from shoal_host.bench.harness.rows import Spread, latency_details, percentile, timed
from shoal_host.bench.harness.workload import COMMON_TYPE, Append, mixed_type, payload, writer

_encode: Final = msgspec.json.Encoder().encode
_HEAD_END: Final = b"\r\n\r\n"
_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_SUCCESS: Final = b"HTTP/1.1 20"
WARM_UP_S: Final = 0.3
WRITERS: Final = 64


class Load(msgspec.Struct, frozen=True):
    """The load generator's results. A `client_cpu` of 1.0 (a whole core) means the generator was the bottleneck."""

    requests: int
    rate: float
    p50_s: float
    p99_s: float
    client_cpu: float


def load_details(phases: Sequence[Load]) -> dict[str, Any]:
    """Return the latencies and the generator's CPU use for `Row.details`."""
    return {**latency_details(phases), "client_cpu": Spread.of(phase.client_cpu for phase in phases)}


class Connection(asyncio.Protocol):
    """An HTTP connection that sends one request at a time, until `next_request` returns None."""

    def __init__(self, next_request: Callable[[], bytes | None]) -> None:
        self._next_request = next_request
        self._buffer = b""
        self._sent_at = 0.0
        self._transport: Any = None
        self.took_s: list[float] = []
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._send()

    def _send(self) -> None:
        request = self._next_request()
        if request is None:
            self._transport.close()
            self.done.set_result(None)
            return
        self._sent_at = time.perf_counter()
        self._transport.write(request)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head_end = self._buffer.find(_HEAD_END)
        if head_end < 0:
            return
        length = _LENGTH.search(self._buffer, 0, head_end)
        end = head_end + len(_HEAD_END) + (int(length[1]) if length else 0)
        if len(self._buffer) < end:
            return
        if not self._buffer.startswith(_SUCCESS):
            self._fail(RuntimeError(f"the server responded with {self._buffer[:300]!r}"))
            return
        self.took_s.append(time.perf_counter() - self._sent_at)
        self._buffer = self._buffer[end:]
        self._send()

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(exc or ConnectionError("the server closed the connection"))

    def _fail(self, error: Exception) -> None:
        if not self.done.done():
            fail(self.done, error)
            self._transport.close()


def post(path: str, body: bytes, headers: str = "") -> bytes:
    """Encode a POST request with a JSON body. Each line of `headers` must end with CRLF."""
    head = (
        f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\nAccept: */*\r\n"
        f"{headers}Content-Length: {len(body)}\r\n\r\n"
    )
    return head.encode() + body


@on_best_loop
async def run_load(ports: list[int], connections: int, seconds: float, prefix: str) -> Load:
    """Append single events on each connection, to one stream per connection.

    The connections are spread over `ports`. Runs in a child process.
    """
    end = time.perf_counter() + seconds

    def appends(stream_id: str) -> Callable[[], bytes | None]:
        version = -1

        def next_request() -> bytes | None:
            nonlocal version
            if time.perf_counter() >= end:
                return None
            body = _encode([{"event_type": COMMON_TYPE, "data": payload(version)}])
            wanted = post(f"/v1/streams/{stream_id}?expected_version={version}", body)
            version += 1
            return wanted

        return next_request

    return await _measure(_converse(ports, [appends(f"{prefix}-{number}") for number in range(connections)]))


@on_best_loop
async def run_sites(ports: list[int], sites: int, seconds: float, batch: int) -> Load:
    """Simulate `sites` nodes whose outputs send events to `/v1/copies`, with `batch` events in each request.

    Each site has one connection, and the connections are spread over `ports`. Runs in a child process.
    """
    end = time.perf_counter() + seconds

    def next_request(site: int) -> bytes | None:
        if time.perf_counter() >= end:
            return None
        event = {"stream_id": f"site-{site}/readings", "event_type": COMMON_TYPE}
        events = [
            event
            | {"event_id": str(uuid.uuid4()), "occurred_at": time.time_ns() // 1000, "data": payload(at)}
            for at in range(batch)
        ]
        body = gzip.compress(_encode({"events": events}), compresslevel=1)
        return post("/v1/copies", body, headers="Content-Encoding: gzip\r\n")

    return await _measure(_converse(ports, [partial(next_request, site) for site in range(sites)]))


async def _measure(requests: Awaitable[list[float]]) -> Load:
    began = time.perf_counter()
    cpu = time.process_time()
    took = await requests
    elapsed = time.perf_counter() - began
    busy = (time.process_time() - cpu) / elapsed
    return Load(len(took), len(took) / elapsed, percentile(took, 50), percentile(took, 99), busy)


async def _converse(ports: list[int], clients: list[Callable[[], bytes | None]]) -> list[float]:
    """Run each client on its own connection until it finishes. Returns the latency of each request."""
    loop = asyncio.get_running_loop()
    protocols = [Connection(client) for client in clients]
    for protocol, port in zip(protocols, cycle(ports)):
        # asyncio wants a factory, so give it one that returns the existing protocol.
        await loop.create_connection(partial(lambda made: made, protocol), "127.0.0.1", port)
    await asyncio.gather(*(protocol.done for protocol in protocols))
    return [took for protocol in protocols for took in protocol.took_s]


@on_best_loop
async def fill_by_http(port: int, events: int, rare: int, long_stream: str, long_events: int) -> float:
    """Append `events` events in batches of 1,000 over 4 connections, and return the elapsed seconds.

    The first `long_events` events go to `long_stream`. `rare` of the events, evenly spaced, have the type `RARE_TYPE`.
    Runs in a child process.
    """
    blocks = iter(range(0, events, 1_000))
    every = events // rare

    def next_request() -> bytes | None:
        start = next(blocks, None)
        if start is None:
            return None
        stream_id = long_stream if start < long_events else f"stream-{start // 1_000 % 100}"
        body = _encode(
            [
                {"event_type": mixed_type(at, every), "data": payload(at)}
                for at in range(start, min(start + 1_000, events))
            ]
        )
        return post(f"/v1/streams/{stream_id}?expected_version={ANY_VERSION}", body)

    return await timed(_converse([port], [next_request] * 4))


async def append_for(store: Store, seconds: float, writers: int, batch: int, prefix: str) -> Load:
    """Run `writers` concurrent writers, each on its own stream. The returned rate is in events per second."""
    done = await drive([writer(store, f"{prefix}-{number}", batch) for number in range(writers)], seconds)
    return msgspec.structs.replace(done, rate=done.rate * batch)


async def drive(appends: Sequence[Append], seconds: float) -> Load:
    """Warm up, then run each writer in a closed loop for `seconds`. A writer's exception is propagated."""
    await _run(appends, min(WARM_UP_S, seconds))
    gc.collect()
    return await _measure(_run(appends, seconds))


async def _run(appends: Sequence[Append], seconds: float) -> list[float]:
    """Run the writers and return the latency of each append."""
    took: list[float] = []
    end = time.perf_counter() + seconds

    async def write(append: Append) -> None:
        while (at := time.perf_counter()) < end or not took:
            await append()
            took.append(time.perf_counter() - at)

    await asyncio.gather(*map(write, appends))
    return took
