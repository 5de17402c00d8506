"""A node sends readiness, status and watchdog notifications to systemd. These tests take the place of systemd."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from shoal.server.service_manager import STATUS_S, ServiceManager
from shoal.server.signals import Daemon
from shoal.storage.disk.files import read_past_cache
from shoal.system.safe_output import LogFiles
from tests.support.processes.shoald import clean_environ, free_port


class Manager:
    """A fake service manager: a socket that receives the node's status notifications."""

    def __init__(self, address: str) -> None:
        self.name = address.replace("\0", "@", 1)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind(address)

    async def until(self, **wanted: str) -> dict[str, str]:
        """Wait for a message that has all of `wanted`."""
        async with asyncio.timeout(20):
            while True:
                message = await self.next()
                if wanted.items() <= message.items():
                    return message

    async def next(self) -> dict[str, str]:
        """The next message."""
        text = (await asyncio.get_running_loop().sock_recv(self._socket, 4096)).decode()
        return dict(line.split("=", 1) for line in text.splitlines())

    def close(self) -> None:
        self._socket.close()


@asynccontextmanager
async def manager(address: str) -> AsyncIterator[Manager]:
    made = Manager(address)
    try:
        yield made
    finally:
        made.close()


@pytest.mark.slow
async def test_a_node_notifies_its_service_manager_of_each_state(tmp_path: Path) -> None:
    """The notification socket is an abstract Unix socket, like the one that systemd gives to user services."""
    listen = f"127.0.0.1:{free_port()}"
    async with manager(f"\0shoal-test-{os.getpid()}") as systemd:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "shoal", "--data-dir", str(tmp_path / "data"), "--listen", listen),
            stdout=DEVNULL,
            stderr=DEVNULL,
            env={**clean_environ(), "NOTIFY_SOCKET": systemd.name, "WATCHDOG_USEC": "400000"},
        )
        try:
            ready = await systemd.until(READY="1")
            assert ready["STATUS"] == f"serving at http://{listen}"
            await systemd.until(WATCHDOG="1")
            process.send_signal(signal.SIGHUP)
            assert int((await systemd.until(RELOADING="1"))["MONOTONIC_USEC"]) > 0
            await systemd.until(READY="1")
            process.terminate()
            await systemd.until(STOPPING="1")
            assert await asyncio.wait_for(process.wait(), 20) == 0
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


class FakeNode:
    """A fake node whose disk is controlled by the test."""

    def __init__(self) -> None:
        self.hangs = False
        self.broken: OSError | None = None

    async def __aenter__(self) -> FakeNode:
        return self

    async def __aexit__(self, *_exc: object) -> None:
        """Nothing is open."""

    def ready_line(self) -> str:
        return "ready"

    def status(self) -> str:
        return "well\nand good"

    async def run(self, stop: asyncio.Event) -> None:
        await stop.wait()

    async def reload(self) -> None:
        """The fake has no files to reload."""

    async def probe_disk(self) -> None:
        if self.broken is not None:
            raise self.broken
        if self.hangs:
            await asyncio.Event().wait()


async def test_the_watchdog_is_not_fed_while_the_disk_does_not_respond(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node = FakeNode()
    async with manager(str(tmp_path / "notify")) as systemd:
        notifier = ServiceManager({"NOTIFY_SOCKET": systemd.name, "WATCHDOG_USEC": "40000"}, 1)
        with Daemon(lambda _: None, await asyncio.to_thread(LogFiles), notifier) as daemon:
            running = asyncio.create_task(daemon.run(lambda: node))
            assert (await systemd.until(READY="1"))["STATUS"] == "well and good"
            await systemd.until(WATCHDOG="1")
            node.hangs = True
            for trouble in ("no response within 0.01 s", "[Errno 5] Input/output error"):
                for _ in range(3):
                    await systemd.until(STATUS=f"the disk does not respond: {trouble}")
                assert await systemd.next() == {"STATUS": f"the disk does not respond: {trouble}"}
                node.broken = OSError(5, "Input/output error")
            assert len(caplog.records) == 2  # only changes of state are logged
            node.hangs, node.broken = False, None
            await systemd.until(WATCHDOG="1")
            daemon.stop.set()
            await running


@pytest.mark.parametrize(
    ("environ", "interval_s"),
    [
        ({}, None),
        ({"WATCHDOG_USEC": "1000000"}, None),
        ({"NOTIFY_SOCKET": "vsock:2:1234"}, None),
        ({"NOTIFY_SOCKET": "/run/nowhere"}, STATUS_S),
        ({"NOTIFY_SOCKET": "/run/nowhere", "WATCHDOG_USEC": "120000000"}, 30.0),
        ({"NOTIFY_SOCKET": "/run/nowhere", "WATCHDOG_USEC": "4000000", "WATCHDOG_PID": "7"}, 1.0),
        ({"NOTIFY_SOCKET": "/run/nowhere", "WATCHDOG_USEC": "4000000", "WATCHDOG_PID": "8"}, STATUS_S),
        ({"NOTIFY_SOCKET": "/run/nowhere", "WATCHDOG_USEC": "soon"}, STATUS_S),
    ],
)
def test_the_notification_interval_follows_the_environment_and_the_manager_may_be_missing(
    environ: dict[str, str], interval_s: float | None
) -> None:
    notifier = ServiceManager(environ, 7)
    assert notifier.interval_s == interval_s
    notifier.notify(READY=1)


def test_the_disk_is_probed_without_writing(tmp_path: Path) -> None:
    read_past_cache(tmp_path)  # there is nothing yet
    segment = tmp_path / "1.seg"
    segment.write_bytes(b"x" * 5000)
    before = segment.stat().st_mtime_ns
    read_past_cache(tmp_path)
    assert segment.stat().st_mtime_ns == before
