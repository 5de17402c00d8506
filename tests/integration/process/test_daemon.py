"""Tests that the `shoald` process survives output errors, and signals that are not meant to stop it."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import ssl
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import IO

import aiohttp
import pytest

from tests.support.processes.shoald import Shoald, clean_environ, free_port
from tests.support.waiting import containing, equal_to, eventually

pytestmark = pytest.mark.slow

SOON_S = 20.0
CODE = "import sys; from shoal.__main__ import main; sys.exit(main())"


async def wait_until_ready(url: str) -> None:
    async def status() -> int:
        async with aiohttp.request("GET", f"{url}/readyz") as response:
            return response.status

    await eventually(status, equal_to(200), ignoring=aiohttp.ClientError)


@asynccontextmanager
async def shoald(
    tmp_path: Path, output: int | IO[bytes], *before: str, code: str = CODE, errors: int | None = None
) -> AsyncIterator[tuple[Process, str]]:
    """Starts a node, with the words in `before` placed in front of its command line.

    stdout goes to `output`. stderr goes to `errors`, or to `output` if `errors` is None.
    """
    port = free_port()
    place = ("--data-dir", str(tmp_path / "data"), "--listen", f"127.0.0.1:{port}")
    process = await asyncio.create_subprocess_exec(
        *(*before, sys.executable, "-c", code, *place),
        stdin=DEVNULL,
        stdout=output,
        stderr=output if errors is None else errors,
        env={**clean_environ(), "SHOAL_NONSENSE": "1"},
    )
    try:
        await wait_until_ready(f"http://127.0.0.1:{port}")
        yield process, f"http://127.0.0.1:{port}"
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def terminate(process: Process) -> int:
    process.terminate()
    return await asyncio.wait_for(process.wait(), SOON_S)


async def test_a_moved_log_file_is_reopened_on_sighup(tmp_path: Path) -> None:
    """Logrotate renames the log file and then sends SIGHUP, as this test does."""
    node = Shoald(tmp_path / "data")
    try:
        await node.start()
        await eventually(lambda: node.log, containing("ready on"))  # HTTP responds before the line is printed
        moved = node.log_path.rename(tmp_path / "log.1")
        os.kill(node.pid, signal.SIGHUP)
        await eventually(lambda: node.log, containing("SIGHUP"))
        before = moved.read_text()
        assert "ready on" in before
        assert await node.stop() == 0
        assert "shutting down" in node.log
        assert moved.read_text() == before
    finally:
        await node.close()


async def test_a_truncated_log_file_has_no_hole(tmp_path: Path) -> None:
    """Simulates logrotate's `copytruncate` on a log file that was opened without append mode, as `>` does."""
    log = tmp_path / "log"
    with log.open("wb") as output:
        async with shoald(tmp_path, output) as (process, _):
            os.truncate(log, 0)
            assert await terminate(process) == 0
    assert b"shutting down" in log.read_bytes()
    assert b"\0" not in log.read_bytes()


async def test_signals_that_do_not_request_termination_do_not_end_the_process(tmp_path: Path) -> None:
    """The test also sends SIGHUP before the configuration is read, as if the terminal closed during startup."""
    code = f"import os, shoal.__main__ as m; p = m.parser; m.parser = lambda: (os.kill(os.getpid(), 1), p())[1]; {CODE}"
    async with shoald(tmp_path, DEVNULL, code=code) as (process, url):
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE):
            process.send_signal(number)
            await wait_until_ready(url)
        assert await terminate(process) == 0


async def test_a_new_certificate_is_used_at_once_after_sighup(tmp_path: Path) -> None:
    async def certify() -> ssl.SSLContext:
        openssl = await asyncio.create_subprocess_exec(
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
            "-days", "2", "-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1",
            "-keyout", str(tmp_path / "key.pem"), "-out", str(tmp_path / "cert.pem"), stderr=DEVNULL,
        )  # fmt: skip
        await openssl.wait()
        return ssl.create_default_context(cafile=tmp_path / "cert.pem")

    trust = await certify()
    address = f"127.0.0.1:{free_port()}"
    arguments = ("--data-dir", str(tmp_path / "data"), "--listen", address, "--tls-dir", str(tmp_path))
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "shoal", *arguments), stdout=PIPE, stderr=PIPE, env=clean_environ()
    )
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        assert b"ready" in await asyncio.wait_for(process.stdout.readline(), SOON_S)
        async with aiohttp.ClientSession() as session, session.get(f"https://{address}/livez", ssl=trust):
            pass
        trust = await certify()
        process.send_signal(signal.SIGHUP)
        async with asyncio.timeout(SOON_S):
            while b"SIGHUP" not in await process.stderr.readline():
                pass
        async with aiohttp.ClientSession() as session, session.get(f"https://{address}/livez", ssl=trust):
            pass
    finally:
        process.kill()
        await process.communicate()


async def test_unwritable_output_neither_stops_the_process_nor_changes_its_exit_code(
    tmp_path: Path,
) -> None:
    """Standard output is a pipe without a reader, and standard error is a file on a full disk."""
    reading, writing = os.pipe()
    os.close(reading)
    full = os.open("/dev/full", os.O_WRONLY)
    async with shoald(tmp_path, writing, errors=full) as (process, _):
        assert await terminate(process) == 0
    os.close(writing)
    os.close(full)


async def test_a_full_output_pipe_does_not_block_the_process(tmp_path: Path) -> None:
    """The output pipe is already full when shoald starts. A pager, or Ctrl-S in a terminal, can cause this."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writing, b"x" * 512)
    os.set_blocking(writing, True)
    with os.fdopen(writing, "wb") as output:
        async with shoald(tmp_path, output) as (process, _):
            assert await terminate(process) == 0
    os.close(reading)


async def test_closed_standard_streams_are_replaced_with_dev_null(tmp_path: Path) -> None:
    async with shoald(tmp_path, DEVNULL, "sh", "-c", 'exec "$@" 0<&- 1>&- 2>&-', "sh") as (process, _):
        opened = [Path(f"/proc/{process.pid}/fd/{number}").readlink() for number in range(3)]
        assert opened == [Path(os.devnull)] * 3
        assert await terminate(process) == 0


async def start_blocked_shutdown(process: Process, url: str) -> asyncio.StreamWriter:
    """Sends SIGTERM while a request body is incomplete, so that the shutdown has to wait."""
    host, port = url.removeprefix("http://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    head = (
        "POST /v1/streams/s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        "Expect: 100-continue\r\nContent-Length: 100\r\n\r\n"
    )
    writer.write(head.encode())
    await reader.readuntil(b"100 Continue\r\n\r\n")
    process.terminate()
    return writer


@pytest.mark.parametrize("first", [False, True])
async def test_a_second_signal_ends_the_process_at_once(tmp_path: Path, first: bool) -> None:
    """The process must also exit when it is PID 1, although the kernel drops unhandled signals for PID 1."""
    code = f"import os; os.getpid = lambda: 1; {CODE}" if first else CODE
    with (tmp_path / "log").open("wb") as output:
        async with shoald(tmp_path, output, code=code) as (process, url):
            writer = await start_blocked_shutdown(process, url)
            await eventually((tmp_path / "log").read_text, containing("shutting down"))
            process.terminate()
            assert await asyncio.wait_for(process.wait(), 5) == (128 + 15 if first else -15)
            writer.close()


def _why_no_namespace() -> str:
    if os.geteuid() != 0:
        return "a process namespace needs root"
    return "" if shutil.which("unshare") else "unshare (util-linux) is not installed"


@pytest.mark.root
@pytest.mark.skipif(bool(_why_no_namespace()), reason=_why_no_namespace())
async def test_in_a_container_a_second_signal_ends_it(tmp_path: Path) -> None:
    before = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
    with (tmp_path / "log").open("wb") as output:
        async with shoald(tmp_path, output, *before) as (outside, url):
            (inside,) = Path(f"/proc/{outside.pid}/task/{outside.pid}/children").read_text().split()
            os.kill(int(inside), signal.SIGHUP)
            writer = await start_blocked_shutdown(outside, url)
            os.kill(int(inside), signal.SIGTERM)
            await eventually((tmp_path / "log").read_text, containing("shutting down"))
            os.kill(int(inside), signal.SIGTERM)
            await asyncio.wait_for(outside.wait(), 5)
            writer.close()


async def test_the_board_agent_reopens_its_log_and_survives_a_full_disk(tmp_path: Path) -> None:
    log, moved = tmp_path / "log", tmp_path / "log.1"
    nobody = f"http://127.0.0.1:{free_port()}"
    command = (
        'exec "$@" >/dev/full 2>>log',
        "sh",
        sys.executable,
        "-m",
        "shoal_device.agent",
        "--url",
        nobody,
    )
    process = await asyncio.create_subprocess_exec("sh", "-c", *command, cwd=tmp_path, env=clean_environ())
    try:
        await eventually(lambda: log.exists() and "keeping them" in log.read_text())
        log.rename(moved)
        process.send_signal(signal.SIGHUP)
        await eventually(log.exists)
        assert await terminate(process) == 0
        assert "were not stored" in log.read_text()
        assert "were not stored" not in moved.read_text()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
