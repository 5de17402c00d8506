"""Serves the simulated home from a temporary directory, and the example shop in a second store.

Only an embedded store accepts descriptions without a broker, so the past is written through one. A node then opens the
same directory in this process, and gets the live readings over HTTP.
"""

from __future__ import annotations

import asyncio
import math
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from examples.shop.service import running
from examples.shop.simulation import simulate, visit
from msgspec.structs import replace

import shoal
from shoal.alarms.rules import AlarmRule, ValueCondition
from shoal.base.portable.signals import forget_signal, on_signal
from shoal.client import RemoteStore
from shoal.config import Config, DiscoveryConfig, StoreConfig
from shoal.errors import ShoalError
from shoal.features.connectors.mqtt.discovery.inventory import Inventory
from shoal.server.shoald import Shoald
from shoal_host.terminal.signals import ending_signals
from tools.demo.names import edits
from tools.simulated_home.devices import Sensor
from tools.simulated_home.house import HISTORY_INTERVAL, INPUT, Home, event_of, stream_of

TICK_S: Final = 5
FIRST_LEAK_S: Final = 20
LEAK_S: Final = 30
LEAK_EVERY_S: Final = 180
SHOP: Final = "shop"
EARLIER_ORDERS: Final = 120


async def record_past(home: Home, config: Config, stop: asyncio.Event) -> None:
    """Store what an input with `--discover` would have stored in the past week, or a part if `stop` is set."""
    inventory = Inventory()
    for topic, payload in home.retained() + home.readings(home.now):
        inventory.read(topic, payload.encode())
    sources = {
        source: [replace(each, stream=f"{INPUT}/{each.topic}") if each.topic else each for each in found]
        for source, found in inventory.sources().items()
    }
    async with shoal.open(data_dir=config.data_dir, config=config) as store:
        await store.descriptions.replace(INPUT, sources)
        for device in home.devices:
            for sensor in device.sensors:
                if stop.is_set():
                    return
                await store.streams.append(stream_of(sensor), shoal.ANY_VERSION, home.history(sensor))
                await store.descriptions.change_override(stream_of(sensor), edits(device, sensor))


def is_due(sensor: Sensor, last: float, now: float) -> bool:
    """Whether a sensor that reported at the time `last` reports again.

    Zigbee thermometers, and plugs that send their power in every message, report at each tick. Most sensors keep the
    pace of their history, from which the page chooses the week as its first range.
    """
    if sensor.state:
        return sensor.state(now) != sensor.state(last)
    is_fast = sensor.first == "temperature" or (sensor.unit == "W" and not sensor.topic.endswith("/rpc"))
    return is_fast or now - last >= HISTORY_INTERVAL


async def report(home: Home, store: RemoteStore, reported: dict[Sensor, float]) -> None:
    """Append the readings that are due, and note their time in `reported`."""
    now = time.time()
    for sensor in home.sensors:
        if sensor not in reported or is_due(sensor, reported[sensor], now):
            await store.streams.append(stream_of(sensor), shoal.ANY_VERSION, [event_of(sensor, now)])
            reported[sensor] = now


@asynccontextmanager
async def open_shop(url: str, directory: Path) -> AsyncIterator[None]:
    """Run the example shop during the block. It begins with enough orders for the page to look like a shop's."""
    async with shoal.connect(url, store=SHOP, timeout_ms=60_000) as store:
        await asyncio.gather(*(visit(store) for _ in range(EARLIER_ORDERS)))
        async with running(store, directory) as tables, asyncio.TaskGroup() as tasks:
            simulating = tasks.create_task(simulate(store, tables, TICK_S, asyncio.Event()))
            yield
            simulating.cancel()


async def serve(directory: Path, stop: asyncio.Event) -> None:
    """Serve the home and the shop until `stop` is set, or the terminal is closed."""
    had_terminal = sys.stdout.isatty()
    # No SHOAL_ variable applies. The port is a free one, so that nothing meant for a real node ends up here.
    config = Config(
        data_dir=directory / "node",
        listen="127.0.0.1:0",
        node_id="demo",
        discovery=DiscoveryConfig(device_port=0),
        stores=(StoreConfig("main"), StoreConfig(SHOP)),
    )
    leak_at = math.inf
    home = Home(
        time.time(), cellar_is_wet=lambda at: at >= leak_at and (at - leak_at) % LEAK_EVERY_S < LEAK_S
    )
    say(f"Recording a week of readings in {directory} ...")
    await record_past(home, config, stop)
    if stop.is_set():
        return
    say("Starting the node and the shop ...")
    async with (
        Shoald(config) as node,
        shoal.connect(node.urls[0], timeout_ms=60_000) as store,
        open_shop(node.urls[0], directory / SHOP),
    ):
        reported: dict[Sensor, float] = {}
        await report(home, store, reported)
        await store.alarms.set("leak", AlarmRule(ValueCondition("water_leak", equals="wet")))
        if stop.is_set():
            return
        leak_at = time.time() + FIRST_LEAK_S
        say(f"Open {node.urls[0]} in a browser. Ctrl-C ends the demo and removes its data.")
        say(f"The orders of examples/shop are at {node.urls[0]}/?store={SHOP}")
        say(f"The cellar gets wet in {FIRST_LEAK_S} seconds, and then every {LEAK_EVERY_S // 60} minutes.")
        # Under `ssh -t HOST make demo`, a closed terminal sends SIGHUP only to make, which does not pass it on.
        while not stop.is_set() and sys.stdout.isatty() == had_terminal:
            await report(home, store, reported)
            with suppress(TimeoutError):
                await asyncio.wait_for(node.run(stop), TICK_S)  # raises the error of a failed node


def say(line: str) -> None:
    """Print a line at once, also into a pipe."""
    print(line, flush=True)  # noqa: T201 - the demo is a command


async def run() -> None:
    """Serve until a signal comes. A signal cancels nothing, so a second one cannot interrupt the cleaning up."""
    stop = asyncio.Event()
    for number in ending_signals():
        on_signal(number, stop.set)
    try:
        with TemporaryDirectory(prefix="shoal-demo-") as directory:
            await serve(Path(directory), stop)
    except* (ShoalError, OSError) as errors:
        error = errors
        while isinstance(error, ExceptionGroup):  # The shop's task groups are nested.
            error = error.exceptions[0]
        raise SystemExit(f"The demo has failed: {error}\nTo keep its data elsewhere, set TMPDIR.") from error
    finally:
        # A signal that came while the loop closes would print a traceback.
        for number in ending_signals():
            forget_signal(number)
            signal.signal(number, signal.SIG_IGN)
