"""Takes the board's readings and appends them, retrying until the store answers.

Two tasks share an `Outbox`. One fills it at fixed intervals, and the other empties it as the store
acknowledges. Neither waits for the other, so a restart of the store loses no readings unless the outbox fills
up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Protocol

import msgspec

from shoal.base.backoff import backoff
from shoal.base.clock import Clock, WallReading
from shoal.errors import (
    EventDeleted,
    EventIdReused,
    Forbidden,
    InvalidRequest,
    NotFound,
    ShoalError,
    StreamTombstoned,
    Unauthorized,
)
from shoal.types import ANY_VERSION, NewEvent
from shoal_device.outbox import Outbox
from shoal_device.readings import MEASURED, STARTED, Board, measured

HOPELESS = (InvalidRequest, Unauthorized, Forbidden, NotFound, StreamTombstoned, EventIdReused)
"""Errors that retrying the batch cannot fix. The agent exits and leaves the decision to supervisor and operator."""

BACKOFF_FIRST_S = 0.25
BACKOFF_MOST_S = 10.0
FAREWELL_S = 2.0
RETRY_OCCURRED_AT_MS = 3_600_000
"""A store refuses `occurred_at` until its upgrade is confirmed, so the field is tried again after this time."""
FIRST_READING_MS = 100
"""The first event does not wait for a whole interval, only until the processor's use can be measured."""


class Sink(Protocol):
    """The only stream operation that the agent needs."""

    async def append(self, stream_id: str, expected_version: int, events: Sequence[NewEvent]) -> int:
        """Append durably. Repeating a batch succeeds without storing it twice."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The agent's settings: what it does, and how often."""

    node: str
    interval_s: float = 1.0
    capacity: int = 3_600
    batch_events: int = 100

    @property
    def stream_id(self) -> str:
        """Where the readings go."""
        return f"board-{self.node}"


@dataclass(frozen=True, slots=True)
class Dependencies:
    """The agent's external dependencies: time, randomness, the machine, and where it reports to."""

    board: Board
    clock: Clock
    sleep: Callable[[float], Awaitable[None]]
    new_id: Callable[[], str]
    random: Random
    report: Callable[[str], None]


class OccurredAtFallback:
    """Wraps a sink. A batch once sent without times is retried without them, so that the store recognises it."""

    def __init__(self, sink: Sink, clock: Clock) -> None:
        self._sink = sink
        self._clock = clock
        self._without_until_ms: int | None = None
        self._sent_without: str | None = None

    async def append(self, stream_id: str, expected_version: int, events: Sequence[NewEvent]) -> int:
        """Append through the wrapped sink."""
        first, now_ms = events[0].event_id, self._clock.monotonic_ms()
        refuses = self._without_until_ms is not None and now_ms < self._without_until_ms
        if not refuses and first != self._sent_without:
            try:
                return await self._sink.append(stream_id, expected_version, events)
            except InvalidRequest as error:
                if not (error.pointer or "").endswith("occurred_at"):
                    raise
                self._without_until_ms = now_ms + RETRY_OCCURRED_AT_MS
        self._sent_without = first
        plain = [msgspec.structs.replace(event, occurred_at=None) for event in events]
        return await self._sink.append(stream_id, expected_version, plain)


class Monitor:
    """Reads the board and appends what it read until told to `stop`."""

    def __init__(self, sink: Sink, settings: Settings, surroundings: Dependencies) -> None:
        self._sink = OccurredAtFallback(sink, surroundings.clock)
        self._settings = settings
        self._around = surroundings
        self._outbox = Outbox(settings.capacity, settings.batch_events)
        self._news = asyncio.Event()
        self._stopping = asyncio.Event()
        self._failures = 0

    def stop(self) -> None:
        """Take no more readings; `run` returns once the store has what was read, or after `FAREWELL_S`."""
        self._stopping.set()

    async def run(self) -> None:
        """Run until `stop`. Raises an error from the store if retrying cannot fix it."""
        described = self._around.board.describe() | {"interval_s": self._settings.interval_s}
        self._put(STARTED, described, self._around.clock.wall())
        sampling = asyncio.create_task(self._sample(), name="agent-sample")
        sending = asyncio.create_task(self._send(), name="agent-send")
        stopping = asyncio.create_task(self._stopping.wait(), name="agent-stop")
        tasks = (sampling, sending, stopping)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            sampling.cancel()
            if stopping.done() and not sending.done():
                await self._farewell(sending)
        finally:
            for task in tasks:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    async def _farewell(self, sending: asyncio.Task[None]) -> None:
        self._news.set()
        await asyncio.wait((sending,), timeout=FAREWELL_S)
        if len(self._outbox):
            self._around.report(f"{len(self._outbox)} readings were not stored: the store did not answer")

    async def _sample(self) -> None:
        """Take readings at fixed intervals, skipping those missed while the board was suspended.

        The first reading is only the baseline for the counters and does not become an event.
        """
        interval_ms = round(self._settings.interval_s * 1000)
        clock, board = self._around.clock, self._around.board
        before = await board.read()
        now_ms = clock.monotonic_ms()
        due_ms = now_ms + FIRST_READING_MS
        while True:
            await self._around.sleep((due_ms - now_ms) / 1000)
            now = await board.read()
            wall = clock.wall()
            self._put(MEASURED, measured(now, before, wall.epoch_us), wall)
            before = now
            now_ms = clock.monotonic_ms()
            due_ms += interval_ms * max(1, -(-(now_ms - due_ms) // interval_ms))

    def _put(self, event_type: str, data: dict[str, Any], wall: WallReading) -> None:
        """Queue an event. It gets its own time only from a synchronised clock, because that time is never corrected."""
        occurred_at = wall.epoch_us if wall.quality == "ntp" else None
        self._outbox.put(NewEvent(event_type, data, event_id=self._around.new_id(), occurred_at=occurred_at))
        self._news.set()

    async def _send(self) -> None:
        """Append batch after batch; returns only when stopping and nothing is left."""
        while True:
            self._news.clear()
            while batch := self._outbox.batch():
                await self._append(batch)
            if self._stopping.is_set():
                return
            await self._news.wait()

    async def _append(self, batch: Sequence[NewEvent]) -> None:
        try:
            await self._sink.append(self._settings.stream_id, ANY_VERSION, batch)
        except HOPELESS:
            raise
        except EventDeleted:  # it was stored by an earlier try, and deleted before this one
            self._outbox.mark_stored()
            self._succeeded()
        except ShoalError as error:
            await self._wait_after(error)
        else:
            self._outbox.mark_stored()
            self._succeeded()

    def _succeeded(self) -> None:
        if self._failures:
            self._around.report("the store answers again")
        self._failures = 0

    async def _wait_after(self, error: ShoalError) -> None:
        """Exponential backoff, with jitter so that the agents of a site do not all retry at once."""
        if not self._failures:
            self._around.report(f"the store does not take readings, keeping them meanwhile: {error}")
        self._failures += 1
        jitter = self._around.random.random()
        await self._around.sleep(backoff(self._failures, BACKOFF_FIRST_S, BACKOFF_MOST_S, jitter))
