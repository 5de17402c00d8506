"""`shoal up` as a process, and what tests want to know of it and of its children."""

from __future__ import annotations

import asyncio
import os
import select
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import psutil

from tests.support.processes.shoald import clean_environ, free_port

PATIENCE_S = 40


@asynccontextmanager
async def up(data_dir: Path, *options: str, listen: str | None = None) -> AsyncIterator[Process]:
    """`shoal up` in a session of its own; nothing of it outlives the block."""
    address = listen or f"127.0.0.1:{free_port()}"
    process = await asyncio.create_subprocess_exec(
        *(
            sys.executable,
            "-m",
            "shoal_host.cli",
            "up",
            "--data-dir",
            str(data_dir),
            "--listen",
            address,
            *options,
        ),
        stdout=PIPE,
        stderr=PIPE,
        env=clean_environ(),
        start_new_session=True,
    )
    try:
        yield process
    finally:
        children = family(process) if process.returncode is None else []
        for one in children:
            one.kill()
        await process.wait()


def family(process: Process) -> list[psutil.Process]:
    """The process and what it started."""
    me = psutil.Process(process.pid)
    return [me, *me.children(recursive=True)]


async def line_of(process: Process, *, having: str = "") -> str:
    """The next line on stdout that has this in it."""
    assert process.stdout is not None
    assert process.stderr is not None
    seen = []
    with suppress(TimeoutError):
        async with asyncio.timeout(PATIENCE_S):
            while line := (await process.stdout.readline()).decode():
                if having in line:
                    return line.rstrip()
                seen.append(line)
    if process.returncode is None:
        process.kill()
    raise AssertionError(f"no line with {having!r}: {seen}, {(await process.stderr.read()).decode()}")


def number(reading: str) -> int:
    """The version of a reading's event."""
    return int(reading.split("#")[1].split(maxsplit=1)[0])


async def gone(processes: list[psutil.Process]) -> None:
    """Wait until all have ended, by the handles the kernel gives."""
    for one in processes:
        try:
            handle = os.pidfd_open(one.pid)
        except ProcessLookupError:
            continue
        try:
            ready, _, _ = await asyncio.to_thread(select.select, [handle], [], [], PATIENCE_S)
            assert ready, f"{one} is still there"
        finally:
            os.close(handle)
