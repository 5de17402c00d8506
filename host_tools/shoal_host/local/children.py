"""Starts, monitors and stops child processes."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

from shoal_host.local import die_with_parent

T = TypeVar("T")

_POLL_S: Final = 0.05
_LAST_LINES: Final = 20
_LINE_BYTES: Final = 64 * 1024


def tied_to_parent(*command: str) -> tuple[str, ...]:
    """Wrap `command`, so that it gets SIGTERM when the thread that starts it ends."""
    return sys.executable, "-I", "-S", die_with_parent.__file__, str(os.getpid()), *command


async def spawn(*command: str, stdout: int = DEVNULL, stderr: int = PIPE, **options: Any) -> Process:
    """Start a child process that exits with its parent. It runs in its own session, so Ctrl-C does not reach it."""
    return await asyncio.create_subprocess_exec(
        *tied_to_parent(*command),
        stdin=DEVNULL,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
        **options,
    )


async def terminate(process: Process, grace_s: float) -> bool:
    """Send SIGTERM, wait up to `grace_s` seconds, and return whether the process has exited."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            process.terminate()
        with suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), grace_s)
    return process.returncode is not None


async def poll(check: Callable[[], Awaitable[T | None]], interval_s: float = _POLL_S) -> T:
    """Call `check` until it returns a true value, and return that value. There is no timeout."""
    while not (result := await check()):  # noqa: ASYNC110 - must poll, as the change is in another process
        await asyncio.sleep(interval_s)
    return result


async def unless_exited(process: Process, work: Coroutine[Any, Any, T], timeout_s: float) -> T | None:
    """Return the result of `work`, or None if the process exits or the timeout expires first."""
    exited = asyncio.create_task(process.wait())
    working = asyncio.create_task(work)
    try:
        await asyncio.wait((exited, working), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        return working.result() if working.done() and not exited.done() else None
    finally:
        exited.cancel()
        working.cancel()


class Child:
    """A Python child process whose stderr is read line by line."""

    def __init__(self, name: str, process: Process, on_output: Callable[[str], None]) -> None:
        self.name = name
        self.process = process
        self.last_lines: deque[str] = deque(maxlen=_LAST_LINES)
        self._on_output = on_output
        self._reader = asyncio.create_task(self._read_stderr(), name=f"listen-{name}")

    @classmethod
    async def start(
        cls,
        name: str,
        arguments: Sequence[str],
        *,
        environ: Mapping[str, str] | None = None,
        on_output: Callable[[str], None],
    ) -> Child:
        """Start `python ARGUMENTS...`, and pass each line of its stderr to `on_output`."""
        process = await spawn(sys.executable, *arguments, env=environ, limit=_LINE_BYTES)
        return cls(name, process, on_output)

    @property
    def running(self) -> bool:
        """Whether the process is still running."""
        return self.process.returncode is None

    async def ended(self) -> int:
        """Wait until the process exits, and return its exit code (negative if a signal killed it)."""
        code = await self.process.wait()
        await asyncio.wait((self._reader,), timeout=1)
        return code

    async def stop(self, grace_s: float) -> None:
        """Send SIGTERM, then SIGKILL if the process does not end in time."""
        if not await terminate(self.process, grace_s):
            self._on_output(f"{self.name} did not stop within {grace_s:g} s and was killed")
            self.kill()
        await self.ended()
        self._reader.cancel()

    def kill(self) -> None:
        """Send SIGKILL if the process is running."""
        if self.running:
            self.process.kill()

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal if the process is running."""
        if self.running:
            with suppress(ProcessLookupError):  # it has just exited, and the event loop has not been told yet
                os.kill(self.process.pid, number)

    async def _read_stderr(self) -> None:
        stderr = self.process.stderr
        assert stderr is not None  # noqa: S101 - `spawn` opened a pipe
        while line := await _line(stderr):
            text = line.decode("utf-8", "replace").rstrip()
            self.last_lines.append(text)
            self._on_output(text)


async def _line(stream: asyncio.StreamReader) -> bytes:
    """Return the next line, or b"" at the end of the stream. An overlong line is replaced by a placeholder."""
    try:
        return await stream.readline()
    except ValueError:
        return b"(a line too long to show)\n"


def discard(line: str) -> None:
    """Ignore a line of output. `Child` still keeps the last lines, to show them after an unexpected exit."""
