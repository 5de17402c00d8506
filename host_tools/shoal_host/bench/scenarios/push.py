"""Measures live delivery over HTTP, with shoald, a producer and a reader in separate processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterable, AsyncIterator
from typing import Final

import aiohttp
import msgspec

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import call, on_best_loop, shoald
from shoal_host.bench.harness.rows import Row, Spread, compared, timed
from shoal_host.bench.harness.workload import COMMON_TYPE, payload
from shoal_host.local.children import poll

_PACE: Final = 12_000
_BATCH: Final = 100
_CONNECTIONS: Final = 4
_ACK_EVERY: Final = 1_000
_PATIENCE_S: Final = 60


async def live(bench: Bench) -> list[Row]:
    """Append 12,000 events a second in batches of 100, and push them to a consumer that acks once per 1,000 events."""
    pairs = []
    details = []
    seconds = bench.sizes.push_s
    with bench.scratch("push") as directory:
        async with shoald(directory / "data") as node:
            for name in (f"push-{phase}" for phase in range(bench.sizes.phases)):
                produced, (arrived, acks, cpu) = await asyncio.gather(
                    call(float, produce, node.url, name),
                    call(list[float], read, node.url, name, seconds),
                )
                pairs.append((arrived, produced))
                details.append((acks, cpu))
    acked, busy = map(Spread.of, zip(*details, strict=True))
    name = "subscription-live-sse"
    what = f"pushed over HTTP while {_PACE:,}/s are appended, {_BATCH} at a time"
    return [compared(name, what, "events/s", pairs, "appended meanwhile", acks=acked, reader_cpu=busy)]


@on_best_loop
async def produce(url: str, name: str) -> float:
    """Wait for the reader, append until it has left, and return the events per second. Runs in a child process."""

    async def has_reader() -> bool:
        async with session.get(f"/v1/subscriptions/{name}/stats", raise_for_status=False) as response:
            return response.ok and bool((await response.json())["consumers"])

    async def reader_has_left() -> bool:
        return not await has_reader()

    async def append(number: int) -> None:
        began = time.perf_counter()
        sent = 0
        while not left.done():
            # Keep a steady rate. When behind schedule, the delay is negative, so there is no sleep.
            await asyncio.sleep(sent * _CONNECTIONS / _PACE - (time.perf_counter() - began))
            events = [{"event_type": COMMON_TYPE, "data": payload(at)} for at in range(sent, sent + _BATCH)]
            async with session.post(f"/v1/streams/{name}-{number}?expected_version={sent - 1}", json=events):
                sent = counts[number] = sent + _BATCH

    counts = [0] * _CONNECTIONS
    async with _session(url) as session:
        await asyncio.wait_for(poll(has_reader, 0.02), _PATIENCE_S)
        left = asyncio.create_task(poll(reader_has_left, 0.1))
        took_s = await timed(asyncio.gather(left, *map(append, range(_CONNECTIONS))))
    return sum(counts) / took_s


@on_best_loop
async def read(url: str, name: str, seconds: float) -> tuple[float, int, float]:
    """Count and ack events for `seconds` after the first one arrives. Runs in a child process.

    On a slow machine it continues until the first ack, because a rate without any would measure something else.
    Returns the events per second, the number of acks, and the CPU use, where 1.0 is a whole core.
    """
    path = f"/v1/subscriptions/{name}"
    events = 0
    acked = 0
    acks = 0
    # Allow thousands of unacked events, so that the server need not wait for acks.
    wanted = {"type": "event_pattern", "selector": f"{name}-*", "start_from": "end", "max_in_flight": 5_000}
    async with (
        _session(url) as session,
        session.put(path, json=wanted),
        session.get(f"{path}/events?consumer=reader", headers={"Accept": "text/event-stream"}) as response,
    ):
        arrivals = count_events(response.content.iter_any())
        await asyncio.wait_for(anext(arrivals), _PATIENCE_S)
        began = time.perf_counter()
        cpu = time.process_time()
        async with asyncio.timeout(seconds + _PATIENCE_S):
            while (elapsed_s := time.perf_counter() - began) < seconds or not acks:
                count, position = await anext(arrivals)
                events += count
                if events >= acked + _ACK_EVERY:
                    async with session.post(f"{path}/ack", json={"position": position}):
                        acked = events
                        acks = acks + 1
        measured = events / elapsed_s, acks, (time.process_time() - cpu) / elapsed_s
        # This tells the producer to stop.
        async with session.delete(path):
            return measured


def _session(url: str) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        url, raise_for_status=True, json_serialize=lambda value: msgspec.json.encode(value).decode()
    )


async def count_events(pieces: AsyncIterable[bytes]) -> AsyncIterator[tuple[int, int]]:
    """For each chunk with complete server-sent events, yield their number and the last event's position.

    Raises an error if the server ends the response.
    """
    rest = b""
    async for piece in pieces:
        whole, _, rest = (rest + piece).rpartition(b"\n\n")
        whole = b"\n" + whole
        if b"\nevent: end\n" in whole:
            raise RuntimeError(f"the server ended the stream: {whole[-300:]!r}")
        if count := whole.count(b"\nid: "):
            yield count, int(whole.rpartition(b"\nid: ")[2].partition(b"\n")[0])
    raise ConnectionError("the server closed the connection")
