"""Runs `shoald` as a service: handles signals, and reports its state to the service manager."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from types import FrameType
from typing import Final, Protocol, Self

from shoal.base.portable.signals import forget_signal, on_signal, signals_named
from shoal.server.service_manager import ServiceManager
from shoal.system.safe_output import LogFiles

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_log: Final = logging.getLogger(__name__)


class RunningNode(Protocol):
    """The interface of a running node that `Daemon` uses."""

    def ready_line(self) -> str:
        """The line to print when the node is ready."""

    async def run(self, stop: asyncio.Event) -> None:
        """Run until `stop` is set or the node must be reopened. If the node fails, its error is raised."""

    async def reload(self) -> None:
        """Load certificates, keys and tokens that have changed."""

    def status(self) -> str:
        """Return a short, human-readable status."""

    async def probe_disk(self) -> None:
        """Return when the disk has responded. Raises OSError."""


def prepare_signals() -> None:
    """Set up signals for startup: SIGTERM and SIGINT end the process, and SIGHUP, SIGUSR1 and SIGUSR2 are ignored."""
    for number in signals_named("SIGHUP", "SIGUSR1", "SIGUSR2"):
        signal.signal(number, signal.SIG_IGN)
    for number in _STOP_SIGNALS:
        exit_immediately_on(number)


def exit_immediately_on(number: signal.Signals) -> None:
    """Make signal `number` end the process at once. PID 1 needs a handler for this, or it ignores the signal."""
    signal.signal(number, _exit if os.getpid() == 1 else signal.SIG_DFL)


def _exit(number: int, _frame: FrameType | None) -> None:
    os._exit(128 + number)


class Daemon:
    """Runs a node as a system service.

    - SIGTERM or SIGINT sets `stop`. A second such signal ends the process immediately.
    - SIGHUP reopens the log file and reloads certificates, keys and tokens.
    - `ready` is called with the line to print when the node is ready.
    - `manager` receives status reports, and also watchdog messages while the event loop and the disk respond.
    """

    def __init__(self, ready: Callable[[str], None], log_files: LogFiles, manager: ServiceManager) -> None:
        self._ready = ready
        self._log_files = log_files
        self._manager = manager
        self._served: RunningNode | None = None
        self._reload_wanted = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self.stop = asyncio.Event()

    async def run(self, open_node: Callable[[], AbstractAsyncContextManager[RunningNode]]) -> None:
        """Run the node until `stop` is set, and reopen the node whenever it asks to be reopened.

        If the node fails, its error is raised.
        """
        while not self.stop.is_set():
            async with open_node() as served:
                self._ready(served.ready_line())
                self._served = served
                self._manager.notify(READY=1, STATUS=served.status())
                try:
                    await served.run(self.stop)
                finally:
                    self._served = None

    def __enter__(self) -> Self:
        """Install the signal handlers, and begin to report to the service manager."""
        for number in _STOP_SIGNALS:
            on_signal(number, self._shut_down)
        for number in signals_named("SIGHUP"):
            on_signal(number, self._reload_wanted.set)
        self._tasks = [self._loop.create_task(self._reload_when_wanted())]
        if self._manager.interval_s is not None:
            self._manager.notify(STATUS="starting")
            self._tasks.append(self._loop.create_task(self._report(self._manager.interval_s)))
        return self

    def __exit__(self, *exc: object) -> None:
        """Stop reloading and reporting."""
        for task in self._tasks:
            task.cancel()

    def _shut_down(self) -> None:
        _log.info("shutting down: finishing the requests in progress")
        for number in _STOP_SIGNALS:
            forget_signal(number)
            exit_immediately_on(number)
        self._manager.notify(STOPPING=1, STATUS="shutting down: finishing the requests in progress")
        self.stop.set()

    async def _report(self, interval_s: float) -> None:
        """Periodically send the status to systemd, and reset its watchdog timer if the disk responds."""
        problem = ""
        while True:
            await asyncio.sleep(interval_s)
            served = self._served
            before = problem
            try:
                if served is not None and not self.stop.is_set():
                    async with asyncio.timeout(interval_s):
                        await served.probe_disk()
                    self._manager.notify(STATUS=served.status())
                problem = ""
                self._manager.notify(WATCHDOG=1)
            except OSError as error:  # includes TimeoutError
                problem = str(error) or f"no response within {interval_s:g} s"
                self._manager.notify(STATUS=f"the disk does not respond: {problem}")
            if problem and problem != before:
                _log.error("the disk does not respond: %s", problem)
            elif before and not problem:
                _log.info("the disk responds again")

    async def _reload_when_wanted(self) -> None:
        while True:
            await self._reload_wanted.wait()
            self._reload_wanted.clear()
            try:
                await self._reload()
            except Exception:  # noqa: BLE001 - a failed reload is logged and must not stop the store
                _log.exception(
                    "some files could not be reloaded; the current certificates, keys and tokens stay in use"
                )

    async def _reload(self) -> None:
        warning = await asyncio.to_thread(self._log_files.reopen)
        if warning:
            _log.warning("%s", warning)
        if self._served is not None:
            self._manager.notify(RELOADING=1, MONOTONIC_USEC=time.monotonic_ns() // 1000)
            try:
                await self._served.reload()
            finally:
                self._manager.notify(READY=1)
        _log.info(
            "SIGHUP: the log file was reopened, and certificates, keys and tokens were checked for changes"
        )
