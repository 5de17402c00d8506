"""Tests the board agent against a real `shoald`, with a temporary directory as the board's root file system.

The temporary root has no entries for network interfaces, so mDNS does not run.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import signal
import sys
import threading
import time
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import aiohttp
import pytest

from shoal.security.tokens import TokenFile
from shoal_device.init.processes import Processes, Service
from shoal_device.logs import append_log
from shoal_device.paths import STORE_USER
from shoal_host.admin.device_client import connect_device
from tests.support.fixtures.board_files import board_paths, publish
from tests.support.fixtures.cli import run
from tests.support.processes.shoald import Shoald, clean_environ
from tests.support.waiting import eventually


class Board:
    def __init__(self, root: Path) -> None:
        self.paths = board_paths(root)
        tokens = TokenFile(self.paths.store)
        self.token = tokens.add("admin")
        self.weak_tokens = tokens.add("append"), tokens.add("admin", streams=["a*"])
        environ = {"SHOAL_AGENT_SOCKET": str(self.paths.agent_socket)}
        self.store = Shoald(self.paths.store, environ=environ)
        self.env = {"SHOAL_URL": self.store.url, "SHOAL_TOKEN": self.token}

    @asynccontextmanager
    async def agent(self, env, until="health is"):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "shoal_device.board_agent", "--root", self.paths.root),
            *("--node", "barn", "--interval", "0.1"),
            env=clean_environ() | env,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            await process.stdout.readuntil(until.encode())
            yield process
        finally:
            process.terminate()
            output, _ = await process.communicate()
        assert process.returncode == 0, output

    async def shoal(self, *arguments, code=0, token=None) -> str:
        result = await asyncio.to_thread(
            run, *arguments, "--url", self.store.url, "--token", token or self.token
        )
        assert result.exit_code == code, result.output
        return result.output

    async def get(self, path):
        async with aiohttp.request(
            "GET", self.store.url + path, headers={"Authorization": f"Bearer {self.token}"}
        ) as response:
            return await response.json()


@pytest.fixture
async def board():
    with TemporaryDirectory() as root:  # pytest's own paths are too long for a socket
        board = await asyncio.to_thread(Board, Path(root))
        try:
            await board.store.start()
            yield board
        finally:
            await board.store.close()


@pytest.mark.root
@pytest.mark.slow
async def test_an_admin_manages_the_board_through_the_store(board: Board) -> None:
    paths = board.paths
    assert "agent does not respond" in await board.shoal("device", "status", code=5)
    assert "agent does not report" in (await board.get("/v1/health"))["problems"][0]
    publish(paths, problems=("No network.",))
    await asyncio.to_thread(append_log, paths, "store", b"hello \x1b[2J\n")
    async with board.agent(board.env):
        socket = paths.agent_socket.stat()
        assert (socket.st_mode & 0o777, socket.st_uid) == (0o600, os.geteuid() or STORE_USER)
        assert "Problem: No network." in await board.shoal("device", "status")
        await eventually(lambda: board.get("/v1/health"), lambda found: found["problems"] == ["No network."])
        assert await board.shoal("device", "logs") == "hello \\x1b[2J\n"
        assert "only app, store" in await board.shoal("device", "logs", "stor", code=4)
        await board.shoal("device", "logs", "../status.json", code=2)
        for token in (*board.weak_tokens, "unknown"):
            await board.shoal("device", "reboot", token=token, code=6)
        assert not paths.reboot_request.exists()
        await board.shoal("device", "reboot")
        assert paths.reboot_request.read_bytes() == b""
        await check_that_uploads_resume(board)
        measured = partial(board.get, "/v1/events?types=board_measured")
        events = (await eventually(measured, lambda page: page["events"]))["events"]
        assert list(events[0]["data"]["disks"]) == [str(paths.data)]


async def check_that_uploads_resume(board: Board) -> None:
    file, seen = board.paths.root / "file", []
    file.write_bytes(Random(1).randbytes(600_000))

    def interrupt(done, total):
        if done:
            raise InterruptedError

    async with connect_device(board.store.url, board.token, None) as client:
        with pytest.raises(InterruptedError):
            await client.upload("/apps", file, interrupt)
        sha256 = await client.upload("/apps", file, lambda done, total: seen.append(done))
    assert seen == [262_144, 524_288, 600_000]
    assert (board.paths.app_uploads / sha256).read_bytes() == file.read_bytes()


@pytest.mark.slow
async def test_the_agent_and_the_store_do_not_depend_on_each_other(board: Board) -> None:
    async with board.agent(board.env | {"SHOAL_TOKEN": "revoked"}, until="cannot record readings") as agent:
        await board.shoal("device", "status")
        agent.send_signal(signal.SIGSTOP)
        try:
            # A health report does not wait for a slow agent, so a later report has the finding.
            problems = (
                await eventually(partial(board.get, "/v1/health"), lambda health: health["problems"])
            )["problems"]
        finally:
            agent.send_signal(signal.SIGCONT)
        assert "agent does not report" in problems[0]


def supervise(board: Board, stop: threading.Event) -> None:
    """Run the user program that is installed on `board`, under the same supervisor that the board's init uses."""
    paths = board.paths
    with selectors.DefaultSelector() as selector:
        processes = Processes(paths, selector)
        while not stop.is_set() or processes.status() or selector.get_map():
            main = paths.current_app.resolve() / "main.py"
            wanted = {"app": Service((sys.executable, "-u", str(main)), board.env)}
            processes.reconcile(wanted if main.exists() and not stop.is_set() else {}, time.monotonic())
            publish(paths, services=processes.status())
            for key, _ in selector.select(0.05):
                key.data()


@pytest.mark.slow
async def test_programs_are_pushed_replaced_and_removed(board: Board, tmp_path: Path) -> None:
    stop, push = threading.Event(), ("app", "push", str(tmp_path), "--watch", "3")
    supervisor = asyncio.create_task(asyncio.to_thread(supervise, board, stop))
    try:
        async with board.agent({}):
            assert "needs a file main.py" in await board.shoal(*push, code=2)
            (tmp_path / "main.py").write_text("import signal; print('first'); signal.pause()")
            assert "on barn is running." in await board.shoal(*push)
            assert await board.shoal("app", "logs") == "first\n"
            (tmp_path / "main.py").write_text("1 / 0")
            output = await board.shoal(*push, code=1)
            assert "ZeroDivisionError" in output
            assert "first" not in output
            assert len(list(board.paths.apps.iterdir())) == 2
            await board.shoal("app", "remove")
            assert "has no program" in await board.shoal("app", "status")
            assert [*board.paths.apps.iterdir(), *board.paths.app_uploads.iterdir()] == []
    finally:
        stop.set()
        await supervisor
