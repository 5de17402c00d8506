"""Starts and stops child processes: servers, and jobs. A job calls one function and returns its result."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from functools import wraps
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, ParamSpec, TypeVar

import msgspec

from shoal_host.local.children import poll, spawn, terminate, unless_exited
from shoal_host.local.cluster_layout import free_port, shoald_arguments

T = TypeVar("T")
P = ParamSpec("P")
Loop = Literal["asyncio", "uvloop"]
Environ = Mapping[str, str] | None
READY_S: Final = 30.0
STOP_S: Final = 30.0
_LAST_BYTES: Final = 4_000


class JobFailed(Exception):
    """A benchmark process failed. The message names the process and includes its last line of output."""


def best_loop() -> Loop:
    """The event loop that shoald uses: uvloop if it is installed, and otherwise asyncio's own."""
    return "uvloop" if find_spec("uvloop") else "asyncio"


def run_on(loop: Loop, main: Coroutine[Any, Any, T]) -> T:
    """Run `main` on a new event loop of the kind that `loop` names."""
    if loop == "asyncio":
        return asyncio.run(main)
    import uvloop

    return uvloop.run(main)


def on_best_loop(function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Wrap a coroutine function in a plain function that runs it on the same type of event loop as shoald."""

    @wraps(function)
    def job(*arguments: P.args, **options: P.kwargs) -> T:
        return run_on(best_loop(), function(*arguments, **options))

    return job


async def call(kind: type[T], function: Callable[..., Any], *arguments: Any, environ: Environ = None) -> T:
    """Run a module-level function in a new process, and decode its JSON result as `kind`. Raises JobFailed."""
    text = msgspec.json.encode(arguments).decode()
    module = function.__module__
    name = function.__name__
    process = await spawn(
        sys.executable, "-m", "shoal_host.bench.job", module, name, text, stdout=PIPE, env=environ
    )
    async with _stopping(process):
        out, err = await process.communicate()
    if process.returncode != 0:
        raise JobFailed(f"{module}.{name}: {_last_line(err)}")
    return msgspec.json.decode(out.rstrip().rpartition(b"\n")[2], type=kind)


def with_release(release: Path, directory: Path) -> Environ:
    """Return an environment in which Python imports the package `shoal` from `release`, through `directory`.

    Only that package is linked, because the benchmark's code must come from the current `shoal_host`.
    """
    (directory / "shoal").symlink_to(release.resolve() / "shoal")
    return os.environ | {"PYTHONPATH": str(directory)}


class Node(NamedTuple):
    """A running `shoald`."""

    pid: int
    port: int
    url: str


@asynccontextmanager
async def shoald(data_dir: Path, environ: Environ = None) -> AsyncIterator[Node]:
    """Run `shoald` on a free port for the duration of the block. Raises JobFailed."""
    port = free_port()
    command = [sys.executable, *shoald_arguments(data_dir, f"127.0.0.1:{port}")]
    async with program(command, port, data_dir.with_name(f"{data_dir.name}.log"), environ) as pid:
        yield Node(pid, port, f"http://127.0.0.1:{port}")


@asynccontextmanager
async def program(command: list[str], port: int, log: Path, environ: Environ = None) -> AsyncIterator[int]:
    """Start a server, yield its process id once it listens on `port`, and stop it afterwards. Raises JobFailed."""
    with log.open("wb") as stderr:
        process = await spawn(*command, stderr=stderr.fileno(), env=environ)
    async with _stopping(process):
        if not await unless_exited(process, poll(lambda: _listens(port), 0.01), READY_S):
            raise JobFailed(f"{' '.join(command[:3])}: {_last_line(log.read_bytes())}")
        yield process.pid


async def first_line_after_s(*arguments: str) -> float:
    """Run `python ARGUMENTS...` and return the seconds until its first line of output. Raises JobFailed."""
    began = time.perf_counter()
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, start_new_session=True
    )
    async with _stopping(process):
        if process.stdout is None:
            raise RuntimeError("the process has no stdout pipe")
        line = await process.stdout.readline()
        took_s = time.perf_counter() - began
        _, err = await process.communicate()
    if not line or process.returncode != 0:
        raise JobFailed(f"{' '.join(arguments[:2])}: {_last_line(err)}")
    return took_s


@asynccontextmanager
async def _stopping(process: Process) -> AsyncIterator[None]:
    """Stop the process when the block ends, even after an error or a cancellation."""
    try:
        yield
    finally:
        with suppress(asyncio.CancelledError):
            await terminate(process, STOP_S)
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


async def _listens(port: int) -> bool:
    with suppress(OSError):
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.close()
        return True
    return False


def _last_line(err: bytes) -> str:
    lines = err[-_LAST_BYTES:].decode("utf-8", "replace").split("\n")
    output = [line.strip() for line in lines if line.strip()]
    return output[-1] if output else "it exited without any output"
