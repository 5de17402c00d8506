"""A producer and a reader that measure how fast events are pushed over HTTP. Each runs in its own process."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final, Self

import msgspec

from shoal.base.futures import fail
from shoal_host.bench.harness.load import content_length, request
from shoal_host.bench.harness.processes import on_best_loop
from shoal_host.bench.harness.workload import COMMON_TYPE, payload

CONSUMER: Final = "reader"
_encode: Final = msgspec.json.Encoder().encode
_EVENT: Final = b"\ndata: "
_ID: Final = b"\nid: "
_END: Final = b"\nevent: end\n"
_OK: Final = b"HTTP/1.1 200"
_HEAD_END: Final = b"\r\n\r\n"
_IN_FLIGHT: Final = 5_000
_FIRST_S: Final = 20.0
_POLL_S: Final = 0.02


class Produced(msgspec.Struct, frozen=True):
    """The producer's append rate and its CPU use, where 1.0 is a whole core."""

    rate: float
    cpu: float


class Arrived(msgspec.Struct, frozen=True):
    """The rate of received events, the number of completed acks, and the reader's CPU use."""

    rate: float
    acks: int
    cpu: float


class Wire:
    """A keep-alive connection that sends one request at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    @classmethod
    async def open(cls, port: int) -> Self:
        """Connect to a server on this machine."""
        return cls(*await asyncio.open_connection("127.0.0.1", port))

    async def send(self, request: bytes) -> bytes:
        """Send a request and return the response body. Raises RuntimeError unless the status is 2xx."""
        self._writer.write(request)
        head = await self._reader.readuntil(_HEAD_END)
        body = await self._reader.readexactly(content_length(head))
        if head[9:10] != b"2":
            raise RuntimeError(f"the server responded with {head[:200]!r} {body[:300]!r}")
        return body

    async def close(self) -> None:
        """Close the connection."""
        self._writer.close()
        await self._writer.wait_closed()


async def subscribe(port: int, name: str, pattern: str) -> None:
    """Subscribe to `pattern`, allowing thousands of unacked events so that the server need not wait for acks."""
    wire = await Wire.open(port)
    wanted = {"type": "event_pattern", "selector": pattern, "start_from": "end", "max_in_flight": _IN_FLIGHT}
    await wire.send(request("PUT", f"/v1/subscriptions/{name}", _encode(wanted)))
    await wire.close()


# --- the producer


@on_best_loop
async def produce(
    port: int, subscription: str, seconds: float, rate: int, batch: int, connections: int
) -> Produced:
    """Wait until the reader has connected to the subscription, then append up to `rate` events a second.

    Runs in a child process.
    """
    await _wait_for_consumer(port, subscription)
    began, cpu = time.perf_counter(), time.process_time()
    counts = await asyncio.gather(
        *(
            _append(port, f"{subscription}-{number}", seconds, rate / connections, batch)
            for number in range(connections)
        )
    )
    elapsed = time.perf_counter() - began
    return Produced(sum(counts) / elapsed, (time.process_time() - cpu) / elapsed)


async def _wait_for_consumer(port: int, subscription: str) -> None:
    wire = await Wire.open(port)
    stats = request("GET", f"/v1/subscriptions/{subscription}/stats")
    async with asyncio.timeout(_FIRST_S):
        while CONSUMER not in msgspec.json.decode(await wire.send(stats))["consumers"]:  # noqa: ASYNC110 - polls a server
            await asyncio.sleep(_POLL_S)
    await wire.close()


async def _append(port: int, stream_id: str, seconds: float, rate: float, batch: int) -> int:
    """Append `rate` events a second, and return the number appended. After a delay, catch up at full speed."""
    wire = await Wire.open(port)
    began, appended = time.perf_counter(), 0
    while (now := time.perf_counter()) - began < seconds:
        if (early_s := began + appended / rate - now) > 0:
            await asyncio.sleep(early_s)
        body = _encode(
            [{"event_type": COMMON_TYPE, "data": payload(at)} for at in range(appended, appended + batch)]
        )
        await wire.send(request("POST", f"/v1/streams/{stream_id}?expected_version={appended - 1}", body))
        appended += batch
    await wire.close()
    return appended


# --- the reader


@on_best_loop
async def read(port: int, subscription: str, seconds: float, ack_every: int) -> Arrived:
    """Count and ack the events that the server pushes, for `seconds` after the first event arrives.

    Runs in a child process.
    """
    wire = await Wire.open(port)
    path = f"/v1/subscriptions/{subscription}"
    _, pushed = await asyncio.get_running_loop().create_connection(Pushed, "127.0.0.1", port)
    pushed.send(request("GET", f"{path}/events?consumer={CONSUMER}", accept="text/event-stream"))
    if not await pushed.reached(1, _FIRST_S):
        raise RuntimeError(f"no event arrived within {_FIRST_S:.0f} s")
    began, cpu = time.perf_counter(), time.process_time()
    first, acked, acks = pushed.events, 0, 0
    while (left_s := began + seconds - time.perf_counter()) > 0:
        if await pushed.reached(acked + ack_every, left_s):
            acked = pushed.events
            await wire.send(request("POST", f"{path}/ack", b'{"position":%d}' % pushed.position))
            acks += 1
    elapsed = time.perf_counter() - began
    rate = (pushed.events - first) / elapsed
    busy = (time.process_time() - cpu) / elapsed
    pushed.close()
    await wire.close()
    return Arrived(rate, acks, busy)


class Pushed(asyncio.Protocol):
    """Counts the server-sent events in a response. `position` is the position of the last complete event."""

    def __init__(self) -> None:
        self.events = 0
        self.position = 0
        self._begun = False
        self._rest = b""
        self._wanted = 0
        self._reached: asyncio.Future[None] | None = None
        self._transport: Any = None
        self._lost: Exception | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def send(self, request: bytes) -> None:
        """Send the request."""
        self._transport.write(request)

    def close(self) -> None:
        """Close the connection."""
        self._transport.close()

    async def reached(self, events: int, seconds: float) -> bool:
        """Return whether the total received reaches `events` within `seconds`. Raises if the connection is lost."""
        if self._lost is not None:
            raise self._lost
        if self.events >= events:
            return True
        self._wanted, self._reached = events, asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(seconds):
                await self._reached
        except TimeoutError:
            return False
        finally:
            self._reached = None
        return True

    def data_received(self, data: bytes) -> None:
        """Count the complete events by their `data:` lines, and read the position from the last `id:` line."""
        data = self._rest + data
        if not self._begun:
            data = self._begin(data)
        end = data.rfind(b"\n\n") + 2  # all events before this offset are complete
        if end < 2:
            self._rest = data
            return
        # Keep one newline in the remainder, because `_EVENT`, `_ID` and `_END` begin with a newline.
        whole, self._rest = data[:end], data[end - 1 :]
        if _END in whole:
            self._fail(RuntimeError(f"the server ended the stream: {whole[-300:]!r}"))
            return
        self.events += whole.count(_EVENT)
        at = whole.rfind(_ID) + len(_ID)
        if at >= len(_ID):
            self.position = int(whole[at : whole.index(b"\n", at)])
        if self._reached is not None and self.events >= self._wanted and not self._reached.done():
            self._reached.set_result(None)

    def _begin(self, data: bytes) -> bytes:
        """Check the response's status and strip its headers. Return `data` unchanged if the headers are incomplete."""
        head_end = data.find(_HEAD_END)
        if head_end < 0:
            return data
        if not data.startswith(_OK):
            self._fail(RuntimeError(f"the server responded with {data[:300]!r}"))
        self._begun = True
        return data[head_end + len(_HEAD_END) - 1 :]

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the lost connection as an error, because the server should never end the event stream."""
        self._fail(exc or ConnectionError("the server closed the connection"))

    def _fail(self, error: Exception) -> None:
        self._lost = self._lost or error
        if self._reached is not None:
            fail(self._reached, error)
