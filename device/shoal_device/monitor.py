"""Takes the board's readings and appends them, retrying until the store acknowledges them.

One task fills an `Outbox` and another empties it. Sampling thus continues while the store restarts.
"""

from __future__ import annotations

import asyncio
from collections import deque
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
    OtherHistory,
    ShoalError,
    StreamTombstoned,
    Unauthorized,
)
from shoal.types import ANY_VERSION, NewEvent
from shoal_device.readings import MEASURED, STARTED, Board, measured

FATAL_ERRORS = (InvalidRequest, Unauthorized, Forbidden, NotFound, StreamTombstoned, EventIdReused)
"""Errors that a retry cannot fix. The monitoring agent exits on any of them."""

BACKOFF_FIRST_S = 0.25
BACKOFF_MAX_S = 10.0
FINAL_FLUSH_S = 2.0
FIRST_READING_MS = 100
"""The delay before the first reading. It is shorter than an interval, but long enough to measure CPU usage."""


class Sink(Protocol):
    """The destination of the readings. Appending is the only stream operation that the agent needs."""

    async def append(self, stream_id: str, expected_version: int, events: Sequence[NewEvent]) -> int:
        """Append durably. Repeating a batch succeeds without storing it twice."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The agent's settings: the node's name, the sampling interval, and the sizes of the queue and of a batch."""

    node: str
    interval_s: float = 1.0
    capacity: int = 3_600
    batch_events: int = 100

    @property
    def stream_id(self) -> str:
        """The stream that receives the readings."""
        return f"board-{self.node}"


@dataclass(frozen=True, slots=True)
class Dependencies:
    """The agent's external dependencies: the hardware, time, randomness and the log."""

    board: Board
    clock: Clock
    sleep: Callable[[float], Awaitable[None]]
    new_id: Callable[[], str]
    random: Random
    report: Callable[[str], None]


class Outbox:
    """A queue of events waiting to be sent to the store. Beyond `capacity`, the oldest waiting event is dropped.

    The next event that is sent reports the number dropped in its field `measurements_dropped`.

    A batch that was sent is not changed until it is acknowledged. The store only recognises a retry as a duplicate if
    it is identical.
    """

    def __init__(self, capacity: int, batch_events: int) -> None:
        if not 0 < batch_events < capacity:
            raise ValueError(f"a batch ({batch_events}) must be smaller than the capacity ({capacity})")
        self._capacity = capacity
        self._batch_events = batch_events
        self._batch: tuple[NewEvent, ...] = ()
        self._waiting: deque[NewEvent] = deque()
        self._dropped = 0

    def __len__(self) -> int:
        """The number of queued events, including the current batch."""
        return len(self._batch) + len(self._waiting)

    def put(self, event: NewEvent) -> None:
        """Hold `event` until it is stored. If the queue is full, the oldest waiting event is dropped."""
        if len(self) >= self._capacity:
            self._waiting.popleft()
            self._dropped += 1
        self._waiting.append(event)

    def batch(self) -> Sequence[NewEvent]:
        """The batch to append next, which may be empty. It stays the same until `mark_stored` is called."""
        if not self._batch:
            size = min(self._batch_events, len(self._waiting))
            self._batch = tuple(self._take() for _ in range(size))
        return self._batch

    def mark_stored(self) -> None:
        """Remove the current batch from the queue. Call this once the store has acknowledged the batch."""
        self._batch = ()

    def _take(self) -> NewEvent:
        event = self._waiting.popleft()
        dropped = self._dropped
        self._dropped = 0
        if not dropped:
            return event
        return msgspec.structs.replace(event, data={**event.data, "measurements_dropped": {"$sum": dropped}})


class Monitor:
    """Takes readings and appends them until `stop` is called. If the node has another store, `reconnect` is called."""

    def __init__(
        self,
        sink: Sink,
        settings: Settings,
        dependencies: Dependencies,
        reconnect: Callable[[], Awaitable[Sink]] | None = None,
    ) -> None:
        self._sink = sink
        self._reconnect = reconnect
        self._settings = settings
        self._dependencies = dependencies
        self._outbox = Outbox(settings.capacity, settings.batch_events)
        self._queued = asyncio.Event()
        self._stopping = asyncio.Event()
        self._failures = 0

    def stop(self) -> None:
        """Stop taking readings. `run` returns once the queued readings are stored, or after `FINAL_FLUSH_S`."""
        self._stopping.set()

    async def run(self) -> None:
        """Run until `stop`. Raises an error from the store if retrying cannot fix it."""
        described = self._dependencies.board.describe() | {"interval_s": self._settings.interval_s}
        self._put(STARTED, described, self._dependencies.clock.wall())
        sampling = asyncio.create_task(self._sample(), name="agent-sample")
        sending = asyncio.create_task(self._send(), name="agent-send")
        stopping = asyncio.create_task(self._stopping.wait(), name="agent-stop")
        tasks = (sampling, sending, stopping)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            sampling.cancel()
            if stopping.done() and not sending.done():
                await self._flush(sending)
        finally:
            for task in tasks:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    async def _flush(self, sending: asyncio.Task[None]) -> None:
        # Wake `_send` even if nothing is queued, so that it notices the stop and returns.
        self._queued.set()
        await asyncio.wait((sending,), timeout=FINAL_FLUSH_S)
        if len(self._outbox):
            self._dependencies.report(
                f"{len(self._outbox)} readings were not stored: the store did not respond"
            )

    async def _sample(self) -> None:
        """Take readings at fixed intervals, skipping any missed ones.

        The first reading is not stored. It only provides the starting values of the counters.
        """
        interval_ms = round(self._settings.interval_s * 1000)
        clock = self._dependencies.clock
        board = self._dependencies.board
        before = await board.read()
        now_ms = clock.monotonic_ms()
        due_ms = now_ms + FIRST_READING_MS
        while True:
            await self._dependencies.sleep((due_ms - now_ms) / 1000)
            now = await board.read()
            wall = clock.wall()
            self._put(MEASURED, measured(now, before, wall.epoch_us), wall)
            before = now
            now_ms = clock.monotonic_ms()
            # Advance by as many intervals as it takes to reach the present, and at least one. `-(-a // b)` rounds up.
            due_ms += interval_ms * max(1, -(-(now_ms - due_ms) // interval_ms))

    def _put(self, event_type: str, data: dict[str, Any], wall: WallReading) -> None:
        """Queue an event.

        `occurred_at` is set only if the clock is synchronised, because the store cannot correct a wrong `occurred_at`
        later.
        """
        occurred_at = wall.epoch_us if wall.quality == "ntp" else None
        self._outbox.put(
            NewEvent(event_type, data, event_id=self._dependencies.new_id(), occurred_at=occurred_at)
        )
        self._queued.set()

    async def _send(self) -> None:
        """Append the queued batches. Returns only when the monitor is stopping and the queue is empty."""
        while True:
            self._queued.clear()
            while batch := self._outbox.batch():
                await self._append(batch)
            if self._stopping.is_set():
                return
            await self._queued.wait()

    async def _append(self, batch: Sequence[NewEvent]) -> None:
        try:
            await self._sink.append(self._settings.stream_id, ANY_VERSION, batch)
        except FATAL_ERRORS:
            raise
        except EventDeleted:  # an earlier attempt stored the batch, which has since been deleted
            self._succeeded()
        except OtherHistory as error:
            self._dependencies.report(f"connecting again, because the store has changed: {error}")
            await self._wait_after(error)
            if self._reconnect is not None:
                self._sink = await self._reconnect()
        except ShoalError as error:
            await self._wait_after(error)
        else:
            self._succeeded()

    def _succeeded(self) -> None:
        self._outbox.mark_stored()
        if self._failures:
            self._dependencies.report("the store accepts readings again")
        self._failures = 0

    async def _wait_after(self, error: ShoalError) -> None:
        """Sleep with exponential backoff. Jitter keeps the agents of a site from all retrying at once."""
        if not self._failures:
            self._dependencies.report(f"the store does not accept readings, keeping them in memory: {error}")
        self._failures += 1
        jitter = self._dependencies.random.random()
        await self._dependencies.sleep(backoff(self._failures, BACKOFF_FIRST_S, BACKOFF_MAX_S, jitter))
