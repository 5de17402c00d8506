"""The supervisor restarts a failed task or stops the process, and reports every failure."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import Any

import pytest

from shoal import telemetry
from shoal.base.jobs import Failures
from shoal.errors import AlreadyExists, InternalError, ShuttingDown
from shoal.server.supervisor import Supervisor
from shoal.testing.clock import FakeClock


class Sleeper:
    """A fake sleep that advances a clock and records each delay. The `limit`-th call blocks forever."""

    def __init__(self, clock: FakeClock, limit: int = 1000) -> None:
        self.clock, self.limit = clock, limit
        self.slept_s: list[float] = []
        self.full = asyncio.Event()

    async def __call__(self, seconds: float) -> None:
        self.slept_s.append(seconds)
        self.clock.advance(seconds * 1000)
        if len(self.slept_s) >= self.limit:
            self.full.set()
            await asyncio.Event().wait()
        await asyncio.sleep(0)


def make_supervisor(limit: int = 1000) -> tuple[Supervisor, Sleeper]:
    clock = FakeClock()
    sleeper = Sleeper(clock, limit)
    return Supervisor(Failures(), clock=clock, sleep=sleeper, grace_ms=50), sleeper


def running_tasks(supervisor: Supervisor) -> list[str]:
    return [name for name, task in supervisor._tasks.items() if not task.done()]


@pytest.fixture
def events() -> Iterator[list[tuple[telemetry.EventName, dict[str, Any], dict[str, Any]]]]:
    seen: list[tuple[telemetry.EventName, dict[str, Any], dict[str, Any]]] = []
    wanted = [telemetry.TASK_RESTARTED, telemetry.TASK_FAILED]
    telemetry.attach("test", wanted, lambda event, m, about, _: seen.append((event, dict(m), dict(about))))
    yield seen
    telemetry.detach("test")


async def broken() -> None:
    raise ValueError("no good")


async def test_a_task_that_raises_is_restarted_with_bounded_exponential_backoff() -> None:
    supervisor, sleeper = make_supervisor(limit=12)
    async with supervisor:
        supervisor.start("broken", broken)
        await sleeper.full.wait()
    assert sleeper.slept_s == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 30.0, 30.0, 30.0]


async def test_the_backoff_is_reset_after_a_long_run() -> None:
    supervisor, sleeper = make_supervisor(limit=5)
    run_times_ms = iter([0, 0, 60_000, 0, 0])

    async def run() -> None:
        sleeper.clock.advance(next(run_times_ms))
        raise ValueError

    async with supervisor:
        supervisor.start("sometimes", run)
        await sleeper.full.wait()
    assert sleeper.slept_s == [0.1, 0.2, 0.1, 0.2, 0.4]


async def test_every_failure_is_logged_with_its_reason_and_sent_to_telemetry(
    caplog: pytest.LogCaptureFixture, events: list[Any]
) -> None:
    supervisor, sleeper = make_supervisor(limit=1)
    async with supervisor:
        supervisor.start("broken", broken)
        await sleeper.full.wait()
    assert "task 'broken' failed, restart 1 in 100 ms" in caplog.text
    assert "no good" in caplog.text
    about = {"task": "broken", "reason": "ValueError('no good')"}
    assert events == [(telemetry.TASK_RESTARTED, {"delay_ms": 100, "attempt": 1}, about)]


async def test_a_task_that_returns_is_restarted() -> None:
    supervisor, sleeper = make_supervisor(limit=2)

    async def run() -> None:
        return

    async with supervisor:
        supervisor.start("short", run)
        await sleeper.full.wait()
    assert len(sleeper.slept_s) == 2


async def test_a_task_cancelled_by_other_code_is_restarted() -> None:
    supervisor, sleeper = make_supervisor(limit=2)

    async def run() -> None:
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    async with supervisor:
        supervisor.start("cancelled", run)
        await sleeper.full.wait()
    assert len(sleeper.slept_s) == 2


async def test_the_first_bug_in_the_supervisor_itself_stops_the_process(
    caplog: pytest.LogCaptureFixture, events: list[Any]
) -> None:
    async with Supervisor(Failures(), sleep=lambda _: 1 / 0) as supervisor:
        supervisor.start("first", broken)
        supervisor.start("second", broken)
        with pytest.raises(InternalError, match=r"first.*ZeroDivisionError") as caught:
            await supervisor.failed
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    assert caplog.records[-1].levelno == logging.ERROR
    assert events[-1][0] == telemetry.TASK_FAILED


async def test_close_cancels_all_tasks_and_waits_for_their_cleanup(caplog: pytest.LogCaptureFixture) -> None:
    supervisor, sleeper = make_supervisor(limit=1)
    cleanups = []
    running = asyncio.Event()

    async def run() -> None:
        try:
            running.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleanups.append("bye")

    supervisor.start("one", run)
    supervisor.start("down", broken)
    await running.wait()
    await sleeper.full.wait()
    assert running_tasks(supervisor) == ["one", "down"]
    await supervisor.close()
    assert (cleanups, running_tasks(supervisor), supervisor.failed.cancelled()) == (["bye"], [], True)
    assert "failed while" not in caplog.text


async def test_close_does_not_wait_indefinitely(caplog: pytest.LogCaptureFixture) -> None:
    supervisor, _ = make_supervisor()
    release, running = asyncio.Event(), asyncio.Event()

    async def stubborn() -> None:
        running.set()
        while not release.is_set():
            try:
                await release.wait()
            except asyncio.CancelledError:
                continue

    supervisor.start("stubborn", stubborn)
    await running.wait()
    await supervisor.close()
    assert "shoal stubborn was cancelled, but did not end within 50 ms" in caplog.text
    release.set()
    await asyncio.wait(supervisor._tasks.values())


async def test_close_logs_a_task_that_raises_when_cancelled(
    caplog: pytest.LogCaptureFixture,
) -> None:
    supervisor, _ = make_supervisor()
    running = asyncio.Event()

    async def run() -> None:
        running.set()
        try:
            await asyncio.Event().wait()
        finally:
            raise ValueError("at the end")

    supervisor.start("noisy", run)
    await running.wait()
    await supervisor.close()
    assert running_tasks(supervisor) == []
    assert "'noisy' failed while" in caplog.text


async def test_the_same_name_twice_and_starts_after_close_are_refused() -> None:
    supervisor, _ = make_supervisor()
    supervisor.start("one", asyncio.Event().wait)  # type: ignore[arg-type]
    with pytest.raises(AlreadyExists, match="'one'"):
        supervisor.start("one", broken)
    await supervisor.close()
    with pytest.raises(ShuttingDown):
        supervisor.start("two", broken)
