"""Benchmarks the input and output connectors against the simplest direct way to move the same data.

Every node and server is a real process.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec
import psutil

from shoal_host.bench.harness import postgresql
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import JobFailed, program, shoald
from shoal_host.bench.harness.rows import Row, compared, timed
from shoal_host.local.children import poll
from shoal_host.local.cluster_layout import free_port

_SERIES: Final = 100
_BATCH: Final = 5_000
_MOST_MESSAGES: Final = 20_000
_PATIENCE_S: Final = 900
_SINCE_US: Final = 1_800_000_000_000_000
_READINGS_PER_S: Final = 5
_SENSORS: Final = 50
_BLOCK_BYTES: Final = 512
NO_MOSQUITTO: Final = "mosquitto is not installed (Debian: apt install mosquitto)"
Seconds = tuple[float, float]
"""How long the connector took, and how long its baseline took."""


async def line_protocol(bench: Bench) -> list[Row]:
    """Measure writes in line protocol."""
    what = "line protocol, 5,000 points in 100 series"
    return await _compare(bench, "line-protocol", what, write_points, "appending the same events")


async def mqtt_in(bench: Bench) -> list[Row]:
    """Measure how fast an MQTT input connector stores messages that are already queued at the broker."""
    name = "mqtt-in"
    what = "MQTT in, QoS 1, durable"
    if mosquitto() is None:
        return [Row(name, what, problem=NO_MOSQUITTO)]
    return await _compare(bench, name, what, receive, "paho, which only acknowledges", _MOST_MESSAGES)


async def mqtt_split(bench: Bench) -> list[Row]:
    """Compare readings that an MQTT input splits from lists with the same readings in a message each."""
    name = "mqtt-split"
    what = f"MQTT in, split from lists of {_SERIES}"
    if mosquitto() is None:
        return [Row(name, what, problem=NO_MOSQUITTO)]
    return await _compare(bench, name, what, split_readings, "a message for each reading", _MOST_MESSAGES)


async def mqtt_gathered(bench: Bench) -> list[Row]:
    """Measure how much an MQTT input writes to the disk for each reading, with and without `gather_ms`."""
    name = "mqtt-gather"
    what = "bytes to disk per retained MQTT reading, 5 a second from 50 sensors, --gather 1s"
    if mosquitto() is None:
        return [Row(name, what, problem=NO_MOSQUITTO)]
    readings = bench.sizes.gathered_readings
    # The first node gets no further readings, and so shows what starting and stopping cost.
    fixed, *totals = await asyncio.gather(
        *(
            bench.run_job(int, bytes_for_readings, *each)
            for each in ((0, 0), (readings, 1_000), (readings, 0))
        )
    )
    if not fixed:
        raise JobFailed(
            "the kernel counts no writes on this file system, as on tmpfs: pass a --data-dir on a disk"
        )
    pair = [(total - fixed) / readings for total in totals]
    return [compared(name, what, "bytes", [pair], "without --gather")]


async def to_postgresql(bench: Bench) -> list[Row]:
    """Measure how fast an output sends a backlog to PostgreSQL."""
    name = "output-postgresql"
    what = "output to PostgreSQL"
    if postgresql.initdb() is None:
        return [Row(name, what, problem=postgresql.MISSING)]
    return await _compare(bench, name, what, send_rows, "COPY of the same rows")


async def to_shoal(bench: Bench) -> list[Row]:
    """Measure how fast an output sends a backlog to another node."""
    what = "output to another shoal"
    return await _compare(bench, "output-shoal", what, send_events, "appending the same events")


async def backlog_memory(bench: Bench) -> list[Row]:
    """Compare a node's peak memory while sending a large backlog and while sending one a tenth of the size."""
    events = bench.sizes.large_events
    small, large = [await bench.run_job(float, peak_megabytes, count) for count in (events // 10, events)]
    what = f"RSS while an output sends {events:,} events"
    return [compared("output-memory", what, "MB", [(large, small)], f"a backlog of {events // 10:,}")]


async def _compare(
    bench: Bench, name: str, what: str, job: Callable[..., Any], against: str, most: int = 10**9
) -> list[Row]:
    events = min(bench.sizes.catch_up_events, most)
    pairs = [
        [events / took_s for took_s in phase] for phase in await bench.run_phases(list[float], job, events)
    ]
    return [compared(name, what, "events/s", pairs, against)]


class _Node:
    """A running shoald."""

    def __init__(self, session: aiohttp.ClientSession, url: str, pid: int) -> None:
        self._session = session
        self.url = url
        self.process = psutil.Process(pid)

    async def call(self, method: str, path: str, body: bytes | None = None) -> bytes:
        headers = {"Content-Type": "application/json"}
        async with self._session.request(method, self.url + path, data=body, headers=headers) as response:
            if not response.ok:
                raise RuntimeError(f"{method} {path}: {await response.text()}")
            return await response.read()

    async def post_s(self, path: str, bodies: Iterable[bytes]) -> float:
        """Post each body, and return the seconds that the node took, without the time for making the bodies."""
        return sum([await timed(self.call("POST", path, body)) for body in bodies])

    async def define(self, kind: str, **definition: Any) -> None:
        await self.call("PUT", f"/v1/{kind}/bench", msgspec.json.encode(definition))

    async def has(self, events: int) -> bool:
        return bool(msgspec.json.decode(await self.call("GET", "/v1/events?limit=1"))["head"] >= events)

    async def output_s(self, url: str, events: int) -> float:
        """Create an output connector, and return the seconds it takes to send `events` events at its steady rate.

        The connector's startup time is excluded, because the baseline that it is compared with excludes startup too.
        """
        # Maps each count of sent events to the time at which it was first seen.
        progress = {0: time.perf_counter()}

        async def done() -> bool:
            [output] = msgspec.json.decode(await self.call("GET", "/v1/outputs"))["outputs"]
            progress.setdefault(output["status"]["transferred"], time.perf_counter())
            return max(progress) >= events

        await self.define("outputs", url=url)
        await _seconds_until(done)
        last = max(progress)
        # Measure from the first count above 0, unless that is also the last, and scale the time up to all events.
        first = min(progress.keys() - {0, last}, default=0)
        return (progress[last] - progress[first]) * events / (last - first)


@asynccontextmanager
async def _node(directory: str, name: str) -> AsyncIterator[_Node]:
    async with shoald(Path(directory, name)) as node, aiohttp.ClientSession() as session:
        yield _Node(session, node.url, node.pid)


async def _seconds_until(done: Callable[[], Any]) -> float:
    async with asyncio.timeout(_PATIENCE_S):
        return await timed(poll(done, 0.02))


def _batches(events: int) -> Iterable[range]:
    return (range(first, min(first + _BATCH, events)) for first in range(0, events, _BATCH))


def _lines(batch: range) -> bytes:
    line = b"weather,room=%d celsius=%d.5,count=%di %d\n"
    return b"".join(line % (n % _SERIES, n % 30, n, _SINCE_US + n) for n in batch)


def _append(batch: range) -> bytes:
    """Return the body of an append request whose events equal the InfluxDB points from `_lines(batch)`."""
    streams: dict[int, list[Any]] = {}
    for n in batch:
        event = {"event_type": "weather", "data": {"celsius": n % 30 + 0.5, "count": n}}
        event |= {"metadata": {"room": str(n % _SERIES)}}
        streams.setdefault(n % _SERIES, []).append({**event, "occurred_at": _SINCE_US + n})
    writes = [{"stream_id": f"weather,room={room}", "events": events} for room, events in streams.items()]
    return msgspec.json.encode({"writes": writes})


async def _fill_s(node: _Node, events: int) -> float:
    return await node.post_s("/v1/append", map(_append, _batches(events)))


async def write_points(directory: str, events: int) -> Seconds:
    """Time storing the same events in two ways: as InfluxDB points, and as ordinary appends.

    Runs in a child process.
    """
    async with _node(directory, "appends") as node:
        theirs = await _fill_s(node, events)
    async with _node(directory, "points") as node:
        ours = await node.post_s("/write?precision=us", map(_lines, _batches(events)))
        if not await node.has(events):
            raise RuntimeError("some points were not stored")
    return ours, theirs


async def send_events(directory: str, events: int) -> Seconds:
    """Time one node's output as it sends its events to a second node. Runs in a child process."""
    async with _node(directory, "target") as target, _node(directory, "source") as source:
        theirs = await _fill_s(source, events)
        ours = await source.output_s(f"shoal+{target.url}", events)
        if not await target.has(events):
            raise RuntimeError("some events did not arrive")
    return ours, theirs


async def peak_megabytes(directory: str, events: int) -> float:
    """Return the peak RSS of a newly started node while it sends a backlog. Runs in a child process."""
    async with _node(directory, "source") as source:
        await _fill_s(source, events)
    async with _node(directory, "target") as target, _node(directory, "source") as source:
        sizes: list[int] = []

        async def arrived() -> bool:
            sizes.append(source.process.memory_info().rss)
            return await target.has(events)

        await source.define("outputs", url=f"shoal+{target.url}")
        await _seconds_until(arrived)
    return max(sizes) / 1e6


async def send_rows(directory: str, events: int) -> Seconds:
    """Time the PostgreSQL output connector against a plain COPY of the same rows. Runs in a child process."""
    import asyncpg

    async with postgresql.new_data(directory) as data, postgresql.server(data, directory) as port:
        url = f"postgresql://{postgresql.USER}@127.0.0.1:{port}/postgres"
        async with _node(directory, "source") as node:
            await _fill_s(node, events)
            ours = await node.output_s(url, events)
            database = await asyncpg.connect(url)
            rows = [tuple(row) for row in await database.fetch("SELECT * FROM shoal_events")]
            await database.execute("CREATE TABLE plain (LIKE shoal_events INCLUDING ALL)")
            began = time.perf_counter()
            for batch in _batches(events):
                await database.copy_records_to_table("plain", records=rows[batch.start : batch.stop])
            theirs = time.perf_counter() - began
            await database.close()
    return ours, theirs


def mosquitto() -> str | None:
    """Return the path of Mosquitto, or None if it is not installed."""
    return shutil.which("mosquitto") or shutil.which("mosquitto", path="/usr/sbin")


@asynccontextmanager
async def broker(directory: str) -> AsyncIterator[int]:
    """Run Mosquitto, and yield its port."""
    port = free_port()
    config = Path(directory, "mosquitto.conf")
    config.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\nmax_queued_messages 0\nuser root\n")
    async with program([str(mosquitto()), "-c", str(config)], port, config.with_suffix(".log")):
        yield port


async def bytes_for_readings(directory: str, readings: int, gather_ms: int) -> int:
    """Return all that a node writes while it gets a reading of each sensor, and then `readings` more.

    That includes its shutdown, because SQLite gets most rows only then. The readings are retained and have QoS 1,
    which costs most. Runs in a child process.
    """
    from paho.mqtt import client as paho
    from paho.mqtt import enums

    sensors = paho.Client(enums.CallbackAPIVersion.VERSION2)

    def publish(n: int) -> None:
        reading = {
            "temperature": 20 + n % 97 / 10,
            "humidity": 40 + n % 89 / 10,
            "pressure": 1000 + n % 83 / 10,
        }
        payload = msgspec.json.encode(reading | {"carbon_dioxide": 400 + n % 79})
        sensors.publish(f"sensors/{n % _SENSORS}", payload, qos=1, retain=True)

    async with broker(directory) as port:
        sensors.connect("127.0.0.1", port)
        sensors.loop_start()
        try:
            for n in range(_SENSORS):
                publish(n)
            async with _node(directory, "node") as node:
                await node.define(
                    "inputs", url=f"mqtt://127.0.0.1:{port}", topics=["sensors/+"], gather_ms=gather_ms
                )
                await _seconds_until(lambda: node.has(_SENSORS))
                began = time.monotonic()
                for n in range(readings):
                    await asyncio.sleep(began + n / _READINGS_PER_S - time.monotonic())
                    publish(_SENSORS + n)
                await _seconds_until(lambda: node.has(_SENSORS + readings))
        finally:
            sensors.disconnect()
            sensors.loop_stop()
        import resource  # Windows lacks it, and imports this module for --help

        return resource.getrusage(resource.RUSAGE_CHILDREN).ru_oublock * _BLOCK_BYTES


def _publish(port: int, messages: Iterable[tuple[str, bytes]], *, retain: bool = False) -> None:
    from paho.mqtt import client as paho
    from paho.mqtt import publish

    # Hide a harmless "not connected" log message that paho's `publish` emits after it disconnects. Real failures raise
    # an exception or time out.
    logging.getLogger(paho.__name__).addFilter(
        lambda record: "MQTT_CS_DISCONNECTED" not in record.getMessage()
    )
    publish.multiple([(*each, 1, retain) for each in messages], hostname="127.0.0.1", port=port)


@asynccontextmanager
async def _subscribed(directory: str, name: str, **options: str) -> AsyncIterator[tuple[_Node, int]]:
    """Yield a node whose input has stored one retained message, and the port of its broker."""
    async with broker(directory) as port, _node(directory, name) as node:
        _publish(port, [("sensors/ready", b"1")], retain=True)
        await node.define("inputs", url=f"mqtt://127.0.0.1:{port}", topics=["sensors/+"], **options)
        await _seconds_until(lambda: node.has(1))
        yield node, port


async def split_readings(directory: str, events: int) -> Seconds:
    """Time how long a node takes to store a backlog of readings in lists, and in a message each.

    Both give the same streams, data and times. Runs in a child process.
    """

    async def store_s(name: str, path: str, payloads: Iterable[Any]) -> float:
        options = {"stream_template": f"lab/{{data.{path}id}}", "time_field": f"{path}t"}
        async with _subscribed(directory, name, **options) as (node, port):
            node.process.suspend()
            try:
                _publish(port, (("sensors/gateway", msgspec.json.encode(each)) for each in payloads))
            finally:
                node.process.resume()
            return await _seconds_until(lambda: node.has(events + 1))

    first_ms = time.time_ns() // 10**6 - events
    readings = [
        {"id": f"Line.PLC.Tag{n % _SERIES}", "v": n / 10, "q": True, "t": first_ms + n} for n in range(events)
    ]
    lists = ({"values": readings[at : at + _SERIES]} for at in range(0, events, _SERIES))
    return await store_s("split", "values.*.", lists), await store_s("flat", "", readings)


async def receive(directory: str, events: int) -> Seconds:
    """Time how long a plain MQTT client and a node each take to receive a backlog from a broker.

    Runs in a child process.
    """
    from paho.mqtt import client as paho
    from paho.mqtt import enums

    async with _subscribed(directory, "node") as (node, port):
        seen: list[int] = []
        plain = paho.Client(enums.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
        plain.on_message = lambda _client, _data, message: seen.append(message.mid)
        plain.connect("127.0.0.1", port, keepalive=_PATIENCE_S)
        plain.subscribe("sensors/+", 1)

        def take_s(count: int) -> float:
            began = time.perf_counter()
            while len(seen) < count:
                if (code := plain.loop()) != enums.MQTTErrorCode.MQTT_ERR_SUCCESS:
                    raise RuntimeError(paho.error_string(code))
            return time.perf_counter() - began

        # Take the retained message, which shows that the subscription works. Then pause the node, so that the same
        # backlog builds up for both clients.
        take_s(1)
        node.process.suspend()
        try:
            _publish(port, ((f"sensors/{n % _SERIES}", b'{"count":%d}' % n) for n in range(events)))
            theirs = take_s(events + 1)
        finally:
            node.process.resume()
        return await _seconds_until(lambda: node.has(events + 1)), theirs
