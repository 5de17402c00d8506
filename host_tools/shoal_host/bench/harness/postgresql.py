"""Runs a PostgreSQL server with its default settings, under which it syncs each commit."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from shoal_host.bench.harness.processes import JobFailed, program
from shoal_host.local.cluster_layout import free_port

USER: Final = "bench"
MISSING: Final = "PostgreSQL is not installed (Debian: apt install postgresql)"
_AS_NOBODY: Final = (
    "/usr/bin/setpriv",
    "--reuid=65534",
    "--regid=65534",
    "--clear-groups",
    "--pdeathsig=keep",
)


def initdb() -> Path | None:
    """Return the program that creates a data directory, if PostgreSQL is installed."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return None if found is None else Path(found).resolve()


def _command(name: str) -> list[str]:
    """PostgreSQL refuses to run as root, so root runs it as `nobody`."""
    if (found := initdb()) is None:
        raise JobFailed(MISSING)
    return [*(_AS_NOBODY if os.geteuid() == 0 else ()), str(found.with_name(name))]


@asynccontextmanager
async def new_data(directory: str) -> AsyncIterator[str]:
    """Yield a new data directory below `directory`, or in /var/tmp for `nobody`, who may lack access to that."""
    is_root = os.geteuid() == 0
    with TemporaryDirectory(dir="/var/tmp" if is_root else directory) as data:  # noqa: S108 - /var/tmp is on disk
        if is_root:
            os.chown(data, 65534, 65534)
        options = ("-NU", USER, "-A", "trust", "--no-locale", "--encoding=UTF8", data)
        creating = await asyncio.create_subprocess_exec(*_command("initdb"), *options)
        if code := await creating.wait():
            raise JobFailed(f"PostgreSQL's initdb has failed with exit code {code}")
        yield data


@asynccontextmanager
async def server(data: str, directory: str) -> AsyncIterator[int]:
    """Serve `data` during the block, and yield the port. The log goes into `directory`."""
    port = free_port()
    options = [f"-D{data}", "-h127.0.0.1", f"-p{port}", "--unix_socket_directories="]
    async with program([*_command("postgres"), *options], port, Path(directory, "log")):
        yield port
