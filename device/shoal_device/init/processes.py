"""Keeps processes running, and collects their output."""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, Final

from shoal.base.backoff import backoff
from shoal.firmware.status import ServiceStatus
from shoal_device.logs import append_log
from shoal_device.paths import BoardPaths

STOP_S: Final = 15.0
"""How long a process may take to end before it is killed."""
LONGEST_DELAY_S: Final = 30.0


@dataclass(frozen=True)
class Service:
    """Describes how to start a process. The OOM killer prefers processes with a higher `oom_score`."""

    command: tuple[str, ...]
    env: Mapping[str, str] = field(default_factory=dict)
    user: int | None = None
    directory: Path | None = None
    oom_score: int = 0


@dataclass
class _Supervised:
    service: Service
    process: subprocess.Popen[bytes] | None = None
    starts: int = 0
    start_s: float = 0.0
    """The time at which the running process started, or at which the stopped process is due to start."""
    failures: int = 0
    kill_s: float | None = None
    """When the process gets SIGKILL, or None if it has not been asked to stop."""
    last_exit: str | None = None


class Processes:
    """Starts, restarts and stops the processes of services.

    `clean_up` is called whenever a service's process has exited. Each process's output pipe is registered with
    `selector`. The registration's `data` is a callback that reads the pipe.
    """

    def __init__(
        self,
        paths: BoardPaths,
        selector: selectors.BaseSelector,
        clean_up: Callable[[Service], None] = lambda _: None,
    ) -> None:
        self._clean_up = clean_up
        self._paths = paths
        self._selector = selector
        self._all: dict[str, _Supervised] = {}

    def reconcile(self, wanted: Mapping[str, Service], now_s: float) -> None:
        """Start the services in `wanted`, and stop all others. Restart a service if its definition has changed."""
        for name, each in list(self._all.items()):
            if each.process is not None and (code := each.process.poll()) is not None:
                self._ended(name, f"exit code {code}" if code >= 0 else f"signal {-code}", now_s)
            if wanted.get(name) == each.service:
                continue
            if each.process is None:
                del self._all[name]
            elif each.kill_s is None:
                each.kill_s = now_s + STOP_S
                self.send(name, signal.SIGTERM)
            elif now_s >= each.kill_s:
                self.send(name, signal.SIGKILL)
        for name, service in wanted.items():
            each = self._all.setdefault(name, _Supervised(service))
            if each.process is None and now_s >= each.start_s:
                self._start(name, now_s)

    def send(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a service and the processes that it started."""
        if name in self._all and (process := self._all[name].process) is not None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, number)

    def status(self) -> dict[str, ServiceStatus]:
        """The state of each service."""
        return {
            name: ServiceStatus(
                None if each.process is None else each.process.pid, each.starts, each.last_exit
            )
            for name, each in self._all.items()
        }

    def reap_orphans(self) -> None:
        """Reap the exited processes that the kernel reparented to init."""
        own = {status.pid for status in self.status().values()}
        # WNOWAIT looks at an exited child without reaping it. The loop ends at a service's own process, because
        # `reconcile` still needs its exit code.
        with suppress(ChildProcessError):
            while (
                ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            ) and ended.si_pid not in own:
                os.waitpid(ended.si_pid, 0)

    def _start(self, name: str, now_s: float) -> None:
        each = self._all[name]
        service = each.service
        each.start_s = now_s
        each.starts += 1
        try:
            process = each.process = subprocess.Popen(
                service.command,
                env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "PYTHONUTF8": "1", **service.env},
                cwd=service.directory,
                user=service.user,
                group=service.user,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        except OSError as error:
            self._ended(name, f"it cannot be started: {error}", now_s)
            return
        assert process.stdout is not None  # noqa: S101 - stdout is a pipe
        self._selector.register(
            process.stdout, selectors.EVENT_READ, partial(self._collect, name, process.stdout)
        )
        if service.oom_score:
            with suppress(OSError):  # the process may have exited already
                Path(f"/proc/{process.pid}/oom_score_adj").write_text(str(service.oom_score))

    def _ended(self, name: str, how: str, now_s: float) -> None:
        self.send(name, signal.SIGKILL)  # kill its leftover child processes before it is restarted
        each = self._all[name]
        self._clean_up(each.service)
        ran_long = now_s - each.start_s > 2 * LONGEST_DELAY_S
        each.failures = 1 if ran_long else each.failures + 1
        each.start_s = now_s + backoff(each.failures, 1.0, LONGEST_DELAY_S)
        each.process = None
        each.kill_s = None
        each.last_exit = how
        append_log(self._paths, name, f"shoal: {name} ended ({how})\n".encode())

    def _collect(self, name: str, pipe: IO[bytes]) -> None:
        if output := os.read(pipe.fileno(), 65536):
            append_log(self._paths, name, output)
        else:
            self._selector.unregister(pipe)
            pipe.close()
