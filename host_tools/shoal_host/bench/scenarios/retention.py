"""Measures the CPU time that retention policies and alarms cost a node while there is nothing to remove."""

from __future__ import annotations

import asyncio
import sys
import time
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

import aiohttp

import shoal
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.meters import cpu_ms
from shoal_host.bench.harness.processes import Node, shoald, with_release
from shoal_host.bench.harness.rows import Row, compared
from shoal_host.bench.scenarios import connectors
from shoal_host.local.children import poll, spawn

_SENSORS: Final = 50
_MONTH_MS: Final = 30 * 86_400_000
_ROUNDS: Final = 20
_READINGS_PER_S: Final = 5


async def rows(bench: Bench) -> list[Row]:
    """Measure `shoal status`, setting a policy and its later rounds, with many streams and with few."""
    streams = bench.sizes.catch_up_events // 2
    many, few = [await bench.run_job(dict[str, float], costs_ms, each) for each in (streams, _SENSORS)]
    policy = f"a policy over {streams:,} streams"
    without = "status without one"
    return [
        compared(f"retention-{name}", f"CPU time of {what}", "ms", [pair], against)
        for name, what, pair, against in (
            ("status", f"status with {policy}", (many["status"], many["without"]), without),
            ("status-few", f"the same with {_SENSORS} streams", (few["status"], few["without"]), without),
            ("set", f"setting {policy}", (many["set"], few["set"]), f"{_SENSORS} streams"),
            ("round", "a later round of that policy", (many["round"], few["round"]), f"{_SENSORS} streams"),
        )
    ]


async def _status_ms(node: Node) -> float:
    before = cpu_ms(node)
    command = ("-m", "shoal_host.cli", "status", "--json", "--url", node.url)
    out, err = await (await spawn(sys.executable, *command, stdout=PIPE)).communicate()
    if not out:
        raise RuntimeError(f"shoal status has failed: {err.decode()}")
    return cpu_ms(node) - before


async def costs_ms(directory: str, streams: int) -> dict[str, float]:
    """Return the CPU time of each operation on a store with this many streams. Runs in a child process."""
    data_dir = Path(directory, "data")
    costs = {}
    readings = [shoal.NewEvent("taken", {"celsius": each}) for each in range(2)]
    async with shoal.open(data_dir=data_dir) as local:
        for first in range(0, streams, 200):
            names = (f"room-{each}" for each in range(first, min(streams, first + 200)))
            await asyncio.gather(*(local.streams.append(name, shoal.NO_STREAM, readings) for name in names))
    async with shoald(data_dir) as node, shoal.connect(node.url) as store:
        costs["without"] = min([await _status_ms(node) for _ in range(2)])
        began_ms = cpu_ms(node)
        await store.retention.set("room-*", max_age_ms=_MONTH_MS, max_count=1_000, roll_up_ms=3_600_000)
        costs["set"] = cpu_ms(node) - began_ms
        costs["status"] = min([await _status_ms(node) for _ in range(2)])
    async with shoal.open(data_dir=data_dir) as local:
        local.retention.stop_timer()
        await local.retention.enforce()
        spent_s = 0.0
        for number in range(_ROUNDS):
            await local.streams.append(f"room-{number}", shoal.ANY_VERSION, readings)
            began_s = time.process_time()
            await local.retention.enforce()
            spent_s += time.process_time() - began_s
    return costs | {"round": spent_s * 1_000 / _ROUNDS}


async def mqtt_rows(bench: Bench) -> list[Row]:
    """Compare a node that has two alarms and a policy with one that only stores the readings, and with --release."""
    name = "mqtt-cpu"
    what = "CPU time per MQTT reading, 5 a second, with discovery, two alarms and retention"
    if connectors.mosquitto() is None:
        return [Row(name, what, problem=connectors.NO_MOSQUITTO)]
    release = bench.release and str(bench.release)
    bare, full, *old = await bench.run_job(
        list[float], reading_ms, bench.sizes.gathered_readings // 2, release
    )
    found = [compared(name, what, "ms", [(full, bare)], "the input alone")]
    if bench.release is not None and old:
        found.append(compared(f"{name}-release", what, "ms", [(full, *old)], f"release {bench.release.name}"))
    elif bench.release is not None:
        bench.log(f"release {bench.release.name} cannot discover topics: compare with 0c4588e or a later one")
    return found


async def reading_ms(directory: str, readings: int, release: str | None) -> list[float]:
    """Return the CPU time per reading with the input alone, with everything, and in `release`.

    The nodes run side by side, so that they share the machine's changes of speed. Runs in a child process.
    """
    from paho.mqtt import publish

    async with (
        connectors.broker(directory) as port,
        AsyncExitStack() as stack,
        aiohttp.ClientSession(raise_for_status=True) as session,
    ):

        def send(topic: str, payload: str, *, retain: bool = False) -> None:
            publish.single(f"zigbee2mqtt/{topic}", payload, retain=retain, hostname="127.0.0.1", port=port)

        async def have(count: int) -> bool:
            pages = [
                await (await session.get(f"{each.url}/v1/streams?prefix=home/")).json() for each in nodes
            ]
            return all(sum(each["version"] + 1 for each in page["streams"]) >= count for page in pages)

        exposes = '{"exposes":[{"type":"numeric","name":"temperature","property":"temperature","access":1}]}'
        devices = (
            f'{{"friendly_name":"room-{n}","type":"EndDevice","definition":{exposes}}}'
            for n in range(_SENSORS)
        )
        send("bridge/devices", f"[{','.join(devices)}]", retain=True)
        for number in range(_SENSORS):
            send(f"room-{number}", '{"temperature":19}', retain=True)
        source = {"url": f"mqtt://127.0.0.1:{port}", "discover": True}
        hot = {"kind": "value", "stream": "home/*", "field": "temperature", "above": 30}
        settings = {
            "inputs/home": source,
            "alarms/hot": {"condition": hot},
            "alarms/quiet": {"condition": {"kind": "silent", "stream": "home/*"}, "for_ms": 7_200_000},
            "retention/home": {"pattern": "home/*", "max_age_ms": _MONTH_MS},
        }
        nodes = [await stack.enter_async_context(shoald(Path(directory, each))) for each in ("bare", "full")]
        if release is not None:
            environ = with_release(Path(release), Path(directory))
            old = await stack.enter_async_context(shoald(Path(directory, "old"), environ))
            # Discovery came with the release that brought the latest values.
            async with session.get(f"{old.url}/v1/latest", raise_for_status=False) as response:
                nodes += [old] if response.ok else []
        for node in nodes:
            # The first node is the baseline, so it gets only the input.
            for path, body in [*settings.items()][: 1 if node is nodes[0] else None]:
                await (await session.put(f"{node.url}/v1/{path}", json=body)).read()
        async with asyncio.timeout(60):
            await poll(lambda: have(_SENSORS), 0.2)
        began_ms = [*map(cpu_ms, nodes)]
        for number in range(readings):
            send(f"room-{number % _SENSORS}", f'{{"temperature":{20 + number % 37 / 10}}}')
            await asyncio.sleep(1 / _READINGS_PER_S)
        spent = [(cpu_ms(node) - began) / readings for node, began in zip(nodes, began_ms, strict=True)]
        async with asyncio.timeout(60):
            await poll(lambda: have(_SENSORS + readings), 0.2)
        return spent
