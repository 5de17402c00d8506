"""`python -m shoal_device.agent` appends this machine's readings to the stream `board-<node>` once a second.

A summary of each minute goes to `board-<node>-minutes`. The agent is a separate process and an ordinary
client of `shoald`, so either can restart without the other.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import socket
import sys
from collections.abc import Coroutine, Sequence
from contextlib import AsyncExitStack
from random import Random
from typing import TYPE_CHECKING, Any

import shoal
from shoal.base.amounts import parse_duration
from shoal.base.clock import SystemClock
from shoal.base.futures import cancel_and_wait
from shoal.base.ids import EventIds, unpack
from shoal.base.single_options import Once
from shoal.base.text import escape_controls
from shoal.errors import ConfigError, OtherHistory, ShoalError
from shoal.server.signals import prepare_signals
from shoal.system.safe_output import LogFiles, open_standard_files, print_line
from shoal.system.utf8_mode import use_utf8
from shoal_device.monitor import Dependencies, Monitor, Settings
from shoal_device.readings import PsutilBoard
from shoal_device.retention import DefaultRetention
from shoal_device.summaries import Summaries, minutes_stream

if TYPE_CHECKING:
    from shoal.client.remote import RemoteStore
    from shoal.store.api import Streams

DEFAULT_URL = "http://127.0.0.1:4589"
_RECONNECT_S = 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m shoal_device.agent",
        description="Append this machine's readings (cpu, load, memory, disks, network, temperatures, "
        "processes) to the stream board-NODE, and a summary of each minute to board-NODE-minutes.",
        epilog="Example: python -m shoal_device.agent --node kitchen --interval 5. "
        "A token is taken from SHOAL_TOKEN, and the CA certificate for HTTPS from the file SHOAL_CA_FILE. "
        "Exit codes: 0 stopped, 1 the store refused, 2 usage.",
    )
    parser.add_argument(
        "--url",
        action=Once,
        default=os.environ.get("SHOAL_URL", DEFAULT_URL),
        help="URLs of the store's nodes, separated by spaces",
    )
    parser.add_argument(
        "--store", action=Once, default=os.environ.get("SHOAL_STORE", "main"), help="name of the store"
    )
    parser.add_argument(
        "--node", action=Once, default=socket.gethostname(), help="name of this board (default: host name)"
    )
    parser.add_argument(
        "--interval",
        action=Once,
        type=parse_interval,
        default=1.0,
        help="time between readings, from 0.1 seconds to 1d",
    )
    parser.add_argument(
        "--retention-only",
        action="store_true",
        help="only set the default retention policy, for an agent whose own token lacks the role admin",
    )
    return parser


def parse_interval(text: str) -> float:
    """Parse the value of --interval, in seconds."""
    try:
        value = parse_duration(text, bare="s") / 1e6
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    if not 0.1 <= value <= 86_400:
        raise argparse.ArgumentTypeError(f"{text} is not between 0.1 and 86400 seconds")
    return value


def report(line: str) -> None:
    """Write a line to the agent's log."""
    print_line(f"board agent: {escape_controls(line)}")


def _reopen(log_files: LogFiles) -> None:
    problem = log_files.reopen()
    if problem:
        report(problem)


async def _run(arguments: argparse.Namespace) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    log_files = await asyncio.to_thread(LogFiles)
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop.set)
    loop.add_signal_handler(signal.SIGHUP, lambda: loop.run_in_executor(None, _reopen, log_files))
    settings = Settings(node=arguments.node, interval_s=arguments.interval)
    await record(arguments.url, arguments.store, settings, PsutilBoard(), stop)


async def record(
    urls: str, store_name: str, settings: Settings, board: PsutilBoard, stop: asyncio.Event
) -> None:
    """Append readings and summaries until `stop` is set. Raises a ShoalError if retrying cannot help."""
    clock = SystemClock()
    ids = EventIds(now_ms=lambda: clock.wall().epoch_us // 1000)
    dependencies = Dependencies(
        board=board,
        clock=clock,
        sleep=asyncio.sleep,
        new_id=lambda: unpack(ids.take(1)[0]),
        random=Random(),  # noqa: S311 - for jitter, not for secrets
        report=report,
    )
    async with AsyncExitStack() as connection:

        async def connect() -> Streams:
            await connection.aclose()
            return (await connection.enter_async_context(_connect(urls, store_name))).streams

        monitor = Monitor(await connect(), settings, dependencies, connect)
        summarising = _summarise(urls, store_name, settings.stream_id)
        await run_with(run_with(monitor.run(), summarising), _stop_when(stop, monitor))


async def _summarise(urls: str, store_name: str, stream_id: str) -> None:
    """Summarise the readings, and begin anew if the store is restored or replaced."""
    # The summaries have a client of their own. They read from a version, so unlike the monitor, they must also connect
    # again after a restore.
    while True:
        try:
            async with _connect(urls, store_name) as store:
                return await Summaries(store, stream_id, sleep=asyncio.sleep, report=report).run()
        except OtherHistory as error:
            report(f"the per-minute summaries connect again, because the store has changed: {error}")
        await asyncio.sleep(_RECONNECT_S)


async def _set_retention(arguments: argparse.Namespace) -> bool:
    readings = Settings(arguments.node).stream_id
    async with _connect(arguments.url, arguments.store) as store:
        return await DefaultRetention(store, (readings, minutes_stream(readings)), report).ensure()


def _connect(urls: str, store_name: str) -> RemoteStore:
    token = os.environ.get("SHOAL_TOKEN")
    ca_file = os.environ.get("SHOAL_CA_FILE") or None
    return shoal.connect(*urls.split(), store=store_name, token=token, ca_file=ca_file)


async def _stop_when(stop: asyncio.Event, monitor: Monitor) -> None:
    await stop.wait()
    monitor.stop()


async def run_with(main: Coroutine[Any, Any, None], beside: Coroutine[Any, Any, None]) -> None:
    """Await `main` while `beside` runs in the background. If `beside` fails, cancel `main` and raise the error."""
    tasks = asyncio.create_task(main), asyncio.create_task(beside)
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if tasks[1].done():
            tasks[1].result()
        await tasks[0]
    finally:
        await cancel_and_wait(*tasks)


def main(argv: Sequence[str] | None = None) -> int:
    """Run until SIGTERM or Ctrl-C, and return the exit code."""
    if argv is None:
        open_standard_files()
        prepare_signals()
        use_utf8()
    arguments = _parser().parse_args(argv)
    try:
        if arguments.retention_only:
            return 0 if asyncio.run(_set_retention(arguments)) else 1
        asyncio.run(_run(arguments))
    except ShoalError as error:
        report(f"{error.code}: {error}")
        return 2 if isinstance(error, ConfigError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
