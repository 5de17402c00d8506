"""`python -m shoal_device.board_agent` is the agent of a firmware image.

It records readings, serves `/v1/device`, installs updates and responds to mDNS. A failing job does not end the others.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from shoal.errors import ShoalError
from shoal.http.board_health import read_health
from shoal.http.protocol.connections import Connections
from shoal.system.heap import limit_heap
from shoal_device.agent import parse_interval, record, report
from shoal_device.api import DeviceApi, system_status
from shoal_device.broker_input import BrokerInput
from shoal_device.mdns import MdnsResponder, interfaces
from shoal_device.monitor import Settings
from shoal_device.paths import STORE_USER, BoardPaths
from shoal_device.readings import PsutilBoard
from shoal_device.repair import RepairPort
from shoal_device.updates.rauc import RaucEngine
from shoal_device.updates.service import UpdateService


class BoardAgent:
    """Runs the agent's API server and its periodic jobs."""

    def __init__(self, paths: BoardPaths, settings: Settings, updates: UpdateService) -> None:
        self._paths = paths
        self._settings = settings
        self._stop = asyncio.Event()
        self._updates = updates
        self._api = DeviceApi(paths, updates)
        self._repair = RepairPort(paths, self._api.handle, report)
        self._mdns = MdnsResponder(settings.node, report)
        self._broker_input = BrokerInput(paths, os.environ)
        self._level = ""

    async def run(self, listener: socket.socket) -> None:
        """Serve until SIGTERM or SIGINT."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop.set)
        connections = Connections(self._api.handle, limit=64, header_timeout_s=10)
        server = await loop.create_unix_server(connections, sock=listener)
        async with asyncio.TaskGroup() as jobs:
            jobs.create_task(self._repeat("update the repair port", self._update_repair_port, 2))
            jobs.create_task(self._repeat("manage updates", self._advance_update, 1))
            jobs.create_task(self._repeat("respond to mDNS", self._update_mdns, 5))
            jobs.create_task(self._repeat("read the board's health", self._report_health, 10))
            jobs.create_task(self._repeat("mount the USB disk", self._update_disk, 2))
            if "SHOAL_URL" in os.environ:
                jobs.create_task(self._repeat("record readings", self._record, 30))
                jobs.create_task(self._repeat("define the MQTT input", self._define_broker_input, 5))
        server.close()
        await asyncio.gather(connections.drain(2), self._repair.close(), self._mdns.update(set()))

    async def _repeat(self, what: str, job: Callable[[], Awaitable[None]], pause_s: float) -> None:
        """Run a job periodically. A failure that repeats is reported once."""
        failure = ""
        while not self._stop.is_set():
            try:
                await job()
                failure = ""
            except (ShoalError, OSError, ValueError) as error:
                if str(error) != failure:
                    report(f"cannot {what}, and will try again: {error}")
                failure = str(error)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stop.wait(), pause_s)

    async def _record(self) -> None:
        await record(
            os.environ["SHOAL_URL"], "main", self._settings, PsutilBoard(self._paths.data), self._stop
        )

    async def _define_broker_input(self) -> None:
        if (await system_status(self._paths)).store_ready:
            await self._broker_input.ensure()

    async def _update_repair_port(self) -> None:
        await self._repair.update(await system_status(self._paths), time.monotonic())

    async def _advance_update(self) -> None:
        system = await system_status(self._paths)
        await (await self._updates.updater(system)).advance(system, time.monotonic())

    async def _update_disk(self) -> None:
        await asyncio.to_thread(self._api.disk.update, time.monotonic())

    async def _update_mdns(self) -> None:
        await self._mdns.update(await asyncio.to_thread(interfaces, self._paths))

    async def _report_health(self) -> None:
        health = await asyncio.to_thread(read_health, self._paths.data, time.time())
        if health.level != self._level:
            self._level = health.level
            heat = "".join(f", {each.sensor} {each.celsius:.0f} °C" for each in health.temperatures)
            used = f"memory {health.memory.used_ratio:.0%} used, disk {health.disk.used_ratio:.0%} used"
            report(f"health is {health.level}: {used}{heat}")


def _bind(path: Path) -> socket.socket:
    """Return a bound Unix socket that is not listening yet. Only the system user that runs shoald may connect."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    path.chmod(0o600)
    if os.geteuid() == 0:
        os.chown(path, STORE_USER, STORE_USER)
    return listener


def main() -> None:
    """Run the agent with the arguments of the command line."""
    parser = argparse.ArgumentParser(prog="python -m shoal_device.board_agent", description=__doc__)
    parser.add_argument("--root", type=Path, required=True, help="root directory of the board")
    parser.add_argument("--node", required=True, help="name of the board")
    parser.add_argument("--interval", type=parse_interval, default=1.0, help="seconds between readings")
    arguments = parser.parse_args()
    limit_heap()
    paths = BoardPaths(arguments.root)
    agent = BoardAgent(paths, Settings(arguments.node, arguments.interval), UpdateService(paths, RaucEngine))
    asyncio.run(agent.run(_bind(paths.agent_socket)))


if __name__ == "__main__":
    main()
