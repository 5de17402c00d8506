"""Runs the real `shoald` and `shoal up` as children of a test, with or without an event loop."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import aiohttp
import psutil

from shoal_host.local.children import poll, spawn, unless_exited
from shoal_host.local.cluster_layout import (
    Place,
    cluster_options,
    free_port,
    places_on_free_ports,
    shoald_arguments,
)
from shoal_host.local.node import is_ok
from tests.support.waiting import equal_to, eventually

READY_S = 30.0
STOP_S = 30.0
PATIENCE_S = 40


def clean_environ() -> dict[str, str]:
    """This process's environment without the variables that configure shoal."""
    return {name: value for name, value in os.environ.items() if not name.startswith("SHOAL_")}


def shoald_command(data_dir: Path, listen: str, options: Sequence[str] = ()) -> list[str]:
    """The command that runs `shoald`. To run an earlier release, set PYTHONPATH in the command's environment."""
    return [sys.executable, *shoald_arguments(data_dir, listen, options)]


class Shoald:
    """One data directory and its `shoald` process, if one runs. `log` holds the output of all its starts."""

    def __init__(
        self, data_dir: Path, port: int | None = None, environ: Mapping[str, str] | None = None
    ) -> None:
        self.data_dir = data_dir
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.log_path = data_dir.with_name(f"{data_dir.name}-{self.port}.log")
        self._environ = {**clean_environ(), **(environ or {})}
        self._process: Process | None = None

    @property
    def log(self) -> str:
        """Everything that the processes wrote to stdout and stderr."""
        return self.log_path.read_text("utf-8", "replace") if self.log_path.exists() else ""

    @property
    def pid(self) -> int:
        """The id of the running process."""
        assert self._process is not None
        return self._process.pid

    async def launch(self) -> None:
        """Start the process without waiting for it to be ready."""
        command = shoald_command(self.data_dir, f"127.0.0.1:{self.port}")
        with self.log_path.open("ab") as log:
            self._process = await spawn(*command, stdout=log.fileno(), stderr=log.fileno(), env=self._environ)

    async def start(self) -> None:
        """Start the process, and wait until it accepts requests."""
        await self.launch()
        await self.until_ready()

    async def until_ready(self) -> None:
        """Wait until the process accepts requests."""
        async with aiohttp.ClientSession() as session:
            ready = poll(lambda: is_ok(session, f"{self.url}/readyz"), 0.02)
            assert await unless_exited(self._process, ready, READY_S), (
                f"shoald did not become ready:\n{self.log}"
            )

    async def ended(self) -> int:
        """Wait until the process exits, and return its exit code."""
        assert self._process is not None
        return await self._process.wait()

    async def kill9(self) -> None:
        """Send SIGKILL, and wait until the process has exited."""
        os.kill(self.pid, signal.SIGKILL)
        assert await self.ended() == -signal.SIGKILL

    async def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        assert self._process is not None
        self._process.terminate()
        return await asyncio.wait_for(self.ended(), STOP_S)

    async def close(self) -> None:
        """Kill the process if it is still running."""
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()


async def all_events(session: aiohttp.ClientSession, url: str) -> list[dict[str, Any]]:
    """Every event of the store, by position, checked to be gapless."""
    events: list[dict[str, Any]] = []
    after = 0
    while True:
        async with session.get(f"{url}/v1/events", params={"after": after, "limit": 5_000}) as response:
            assert response.status == 200, await response.text()
            page = await response.json()
        events += page["events"]
        if page["next"] >= page["head"]:
            break
        after = page["next"]
    assert [event["position"] for event in events] == list(range(1, page["head"] + 1)), "positions have gaps"
    return events


def by_stream(events: list[dict[str, Any]]) -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """The events of each stream, in order of position."""
    streams: dict[str, list[dict[str, Any]]] = {}
    for event in events:
        streams.setdefault(event["stream_id"], []).append(event)
    yield from streams.items()


class BlockingNode:
    """A `shoald` process for tests that have no event loop."""

    def __init__(self, place: Place, places: list[Place]) -> None:
        self.name, self.url, self.data_dir = place.node_id, place.url, place.data_dir
        self._command = shoald_command(place.data_dir, place.listen, cluster_options(place, places))

    def found_no_cluster(self) -> None:
        """From its next start, let the node only join a cluster."""
        self._command[self._command.index("--bootstrap-expect") + 1] = "0"

    def start(self, *, freezable: bool = False) -> None:
        """Start the process. If it is `freezable`, it has its own process group, so that SIGSTOP lasts.

        The kernel sends SIGHUP and SIGCONT to a group with a stopped member when the shell that started it exits.
        """
        self.process = subprocess.Popen(
            self._command,
            env=clean_environ() | {"SHOAL_DISCOVERY_DEVICE_PORT": "0"},
            stdout=subprocess.PIPE,
            process_group=0 if freezable else None,
        )
        assert b"ready" in self.process.stdout.readline()

    def kill(self) -> None:
        with self.process:
            self.process.kill()

    def call(self, method: str, path: str, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = Request(self.url + path, data, {"Content-Type": "application/json"}, method=method)  # noqa: S310 - the test's own node
        with urlopen(request) as response:  # noqa: S310 - the test's own node
            return json.loads(response.read() or "null")


@contextmanager
def running(directory: Path, *names: str) -> Iterator[list[BlockingNode]]:
    """Run one node, or a cluster if several names are given."""
    places = places_on_free_ports(directory, names)
    nodes = [BlockingNode(place, places) for place in places]
    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.kill)
            node.start()
        yield nodes


@asynccontextmanager
async def up(
    data_dir: Path, *options: str, listen: str | None = None, stderr: int = PIPE
) -> AsyncIterator[Process]:
    """Run `shoal up` in its own session, and kill it and its children at the end of the block."""
    address = listen or f"127.0.0.1:{free_port()}"
    command = ("-m", "shoal_host.cli", "up", "--data-dir", str(data_dir), "--listen", address, *options)
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, stdout=PIPE, stderr=stderr, env=clean_environ(), start_new_session=True
    )
    try:
        yield process
    finally:
        await kill_family(process)


async def kill_family(process: Process) -> None:
    """Kill the process and its descendants. Each may end by itself meanwhile, as children do with their parent."""
    with suppress(psutil.NoSuchProcess):
        for one in family(process) if process.returncode is None else []:
            with suppress(psutil.NoSuchProcess):
                one.kill()
    await process.wait()


def family(process: Process) -> list[psutil.Process]:
    """The process and its descendants."""
    me = psutil.Process(process.pid)
    return [me, *me.children(recursive=True)]


async def line_of(process: Process, *, having: str = "") -> str:
    """The next line on stdout that contains `having`."""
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
    """Extract the event version, which follows the `#`, from the text of a reading."""
    return int(reading.split("#")[1].split(maxsplit=1)[0])


def has_exited(process: psutil.Process) -> bool:
    """Whether all threads of the process have ended, even if its parent has not waited for it."""
    try:
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True


async def gone(processes: list[psutil.Process]) -> None:
    """Wait until all the processes have exited."""
    await eventually(lambda: [one for one in processes if not has_exited(one)], equal_to([]))
