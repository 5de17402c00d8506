"""An event loop with virtual time. It jumps to the next due callback, so a simulated minute takes milliseconds.

Each callback belongs to a simulated process. Killing the process drops its callbacks, and pausing it holds them back.
"""

from __future__ import annotations

import asyncio
import heapq
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final
from unittest import mock

TURNS_MAX: Final = 200_000
"""The maximum number of callbacks at one simulated instant. Beyond it, the simulation assumes an infinite loop."""
LATE_S: Final = 0.0005
"""The maximum time by which a simulated timer fires late. Like a real timer, it never fires early."""
START_S: Final = 1_000.0

_process: ContextVar[SimProcess | None] = ContextVar("process", default=None)


class Stuck(Exception):
    """The awaited result cannot arrive: either nothing is left to run, or callbacks run endlessly at one instant."""


class SimProcess:
    """One run of a simulated process, from its start to its exit."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.dead = False
        self.stopped = False
        self.held: list[asyncio.Handle] = []
        self.tasks: list[asyncio.Task[Any]] = []
        self.context: Final[Context] = copy_context()
        self.context.run(_process.set, self)


def current_process() -> SimProcess:
    """Return the process in which the caller runs. Raises RuntimeError outside of all processes."""
    if (process := _process.get()) is None:
        raise RuntimeError("this can only be done in a simulated process")
    return process


class _Task(asyncio.Task[Any]):
    """A task that is hashed by its `number`, so that a set of tasks has the same order in each run."""

    def __init__(self, work: Any, number: int, **options: Any) -> None:
        self._number = number
        super().__init__(work, **options)

    def __hash__(self) -> int:
        return self._number


class SimLoop(asyncio.BaseEventLoop):
    """An event loop that runs on simulated time.

    `errors` collects the unhandled exceptions of callbacks and tasks, for simulated processes that are still running.
    """

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self._rng = rng
        self._now_s = START_S
        self._due: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._number = 0
        self._turns = 0
        self._next: deque[asyncio.Handle] = deque()
        self.spent_s = 0.0
        """The simulated time that the current job has taken so far (see `sim_worker`)."""
        self.errors: list[str] = []
        self.connect: Callable[[Any, str], Awaitable[asyncio.Transport]] | None = None
        """Connects a protocol to a host. `SimNetwork` sets it."""
        self.set_exception_handler(self._on_error)
        self.set_task_factory(self._make_task)

    # -- time ------------------------------------------------------------------------------------

    def time(self) -> float:
        """Return the simulated time in seconds."""
        return self._now_s

    def thread_time(self) -> float:
        """Return the simulated time in seconds, plus the time that the current worker job has spent so far."""
        return self._now_s + self.spent_s

    # -- processes -------------------------------------------------------------------------------

    def spawn(self, process: SimProcess, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task in the given process."""
        task = self.create_task(work, context=process.context)
        process.tasks.append(task)
        return task

    def kill(self, process: SimProcess) -> None:
        """Kill a process, so that none of its callbacks runs again."""
        process.dead = True
        process.held.clear()

    def pause(self, process: SimProcess) -> None:
        """Pause a process like SIGSTOP. Its due callbacks are held back."""
        process.stopped = True

    def resume(self, process: SimProcess) -> None:
        """Resume a process, as SIGCONT does, and schedule the callbacks that became due during the pause."""
        process.stopped = False
        self._next.extend(process.held)
        process.held.clear()

    # -- what asyncio calls ----------------------------------------------------------------------

    def call_soon(  # type: ignore[override]  # less precise about arguments than typeshed
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback. Callbacks run in the order of these calls."""
        handle = asyncio.Handle(callback, args, self, context)
        self._next.append(handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]  # less precise about arguments than typeshed
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """The same as `call_soon`, because there is only one thread."""
        return self.call_soon(callback, *args, context=context)

    def call_later(  # type: ignore[override]  # less precise about arguments than typeshed
        self, delay: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback after `delay` simulated seconds."""
        return self.call_at(self._now_s + max(0.0, delay), callback, *args, context=context)

    def call_at(  # type: ignore[override]  # less precise about arguments than typeshed
        self, when: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback at `when`, plus a random delay of up to `LATE_S`."""
        when = max(when, self._now_s) + self._rng.random() * LATE_S
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._number += 1
        heapq.heappush(self._due, (when, self._number, handle))
        return handle

    def run_in_executor(  # type: ignore[override]  # less precise about arguments than typeshed
        self, _executor: Any, func: Callable[..., Any], *args: Any
    ) -> Any:
        """Run the function inline, because executor threads are not simulated."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except BaseException as error:  # noqa: BLE001 - passed to the waiter
            future.set_exception(error)
        return future

    async def create_connection(  # type: ignore[override]  # less precise about arguments than typeshed
        self, protocol_factory: Any, host: Any = None, _port: Any = None, **_options: Any
    ) -> Any:
        """Open a connection on the simulated network. Raises OSError."""
        if self.connect is None:
            raise OSError("this simulation has no network")
        protocol = protocol_factory()
        return await self.connect(protocol, host), protocol

    def _make_task(self, _loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        self._number += 1
        return _Task(work, self._number, loop=self, **options)

    def _run_once(self) -> None:
        while not self._next:
            if not self._due:
                raise Stuck("the simulation has nothing left to run")
            when, _, timer = heapq.heappop(self._due)
            if not timer.cancelled():
                self._now_s, self._turns = when, 0
                self._next.append(timer)
        self._turns += 1
        if self._turns > TURNS_MAX:
            raise Stuck(f"{TURNS_MAX} callbacks ran without time advancing; the last: {self._next[0]!r}")
        handle = self._next.popleft()
        process = _process_of(handle)
        if handle.cancelled() or (process is not None and process.dead):
            return
        if process is not None and process.stopped:
            process.held.append(handle)
            return
        handle._run()

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing. A cancelled timer stays in the queue and is skipped."""

    def _write_to_self(self) -> None:
        """Do nothing. A real event loop wakes itself from `select` here, but this loop never blocks."""

    def _process_events(self, event_list: object) -> None:
        """Do nothing, because there are no I/O events."""

    def _on_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        handle = context.get("handle")
        process = _process.get() if handle is None else _process_of(handle)
        if process is None or not process.dead:
            name = "the simulation" if process is None else process.name
            self.errors.append(f"{name}: {context['message']}: {context.get('exception')!r}")


def _process_of(handle: asyncio.Handle) -> SimProcess | None:
    context: Context = handle._context  # type: ignore[attr-defined]
    return context.get(_process)


@contextmanager
def virtual_time(loop: SimLoop) -> Iterator[None]:
    """Patch the clocks of the `time` module to return the loop's virtual time within this block."""

    def seconds() -> float:
        return loop.thread_time()

    def nanoseconds() -> int:
        return round(loop.thread_time() * 1e9)

    with mock.patch.multiple(
        time,
        monotonic=seconds,
        perf_counter=seconds,
        time=seconds,
        monotonic_ns=nanoseconds,
        perf_counter_ns=nanoseconds,
        time_ns=nanoseconds,
    ):
        yield
