"""The workers of `subscription.run(handler)`, which process a batch of events and extend its leases meanwhile."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from inspect import isawaitable
from typing import Protocol

from shoal import telemetry
from shoal.accel.hash import partition_hash
from shoal.base.text import escape_controls
from shoal.errors import LeaseExpired, ShoalError
from shoal.types import Delivered, SubscriptionOptions

REASON_BYTES = 1_000
EXTENSIONS = 3
"""How many times a lease is extended in each `ack_timeout_ms`, so that it survives one failed extension."""

_log = logging.getLogger(__name__)

Handler = Callable[[Delivered], Awaitable[None]]


class Settler(Protocol):
    """The operations that a worker pool needs from its consumer to ack, nack and extend leases."""

    name: str
    is_stopped: bool

    @property
    def is_overdue(self) -> bool:
        """Whether the leases may have ended, through a reset or for lack of a timely ack or extension."""

    async def ack(self, event: Delivered) -> None: ...
    async def nack(self, event: Delivered, *, reason: str) -> None: ...
    async def extend_leases(self, leases: Sequence[str]) -> Collection[str]:
        """Extend `leases`, and return those that have already expired."""


class _Worker:
    """The events that one worker still has to process, and the time when it started on the current event."""

    __slots__ = ("events", "since_ms")

    def __init__(self, events: Sequence[Delivered], now_ms: int) -> None:
        self.events = deque(events)
        self.since_ms = now_ms


class Pool:
    """Processes batches of events with several workers. The events of one stream go to one worker, in order.

    If the handler fails on an event in an `ordered` subscription, that stream's later events are not handled until they
    are redelivered. If a worker spends `max_work_ms` on one event, its leases are no longer extended.
    """

    def __init__(
        self,
        settler: Settler,
        handler: Handler,
        options: SubscriptionOptions,
        max_work_ms: int,
        now_ms: Callable[[], int],
        store_id: str,
    ) -> None:
        self._settler = settler
        self._handler = handler
        self._options = options
        self._max_work_ms = max_work_ms
        self._now_ms = now_ms
        self._identity = {"store_id": store_id, "subscription_id": settler.name}
        self._workers: list[_Worker] = []
        self._lost: set[str] = set()
        if telemetry.enabled(telemetry.EMITTER_POOL_CREATED):
            measured = {"system_time": telemetry.system_time()}
            about = {**self._identity, "pool_size": options.pool_size}
            telemetry.emit(telemetry.EMITTER_POOL_CREATED, measured, about)

    async def handle(self, events: Sequence[Delivered]) -> None:
        """Process the events until the consumer is stopped. If a worker raises an error, the others finish first."""
        count = self._options.pool_size
        parts: list[list[Delivered]] = [[] for _ in range(count)]
        for event in events:
            parts[partition_hash(event.stream_id.encode(), count)].append(event)
        self._lost = set()
        self._workers = [_Worker(part, self._now_ms()) for part in parts if part]
        working = asyncio.gather(*map(self._work, self._workers), return_exceptions=True)
        try:
            while not working.done():
                await asyncio.wait({working}, timeout=self._options.ack_timeout_ms / EXTENSIONS / 1_000)
                if not working.done():
                    await self._extend()
        except asyncio.CancelledError:
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
            raise
        for end in working.result():
            if end is not None:
                raise end

    async def _extend(self) -> None:
        """Extend the leases of every worker that has spent less than `max_work_ms` on its current event."""
        since_ms = self._now_ms() - self._max_work_ms
        kept = [
            event.lease for worker in self._workers if worker.since_ms > since_ms for event in worker.events
        ]
        try:
            self._lost.update(await self._settler.extend_leases(kept) if kept else ())
        # Let the handlers continue although their leases were not extended. A permanent error is raised again when
        # their events are acked.
        except ShoalError as error:
            _log.info("subscription %r: the leases could not be extended: %s", self._settler.name, error)
            if self._settler.is_overdue:
                self._lost.update(kept)

    async def _work(self, worker: _Worker) -> None:
        held: set[str] = set()
        while worker.events and not self._settler.is_stopped:
            event = worker.events[0]
            worker.since_ms = self._now_ms()
            # Extend the leases now if the periodic extension is late, as when a handler has blocked the event loop.
            if self._settler.is_overdue:
                await self._extend()
            # Skip the event if its lease was lost. In an ordered subscription, also skip it if an earlier event of its
            # stream failed.
            passed = event.lease in self._lost or event.stream_id in held or self._settler.is_stopped
            if not passed and not await self._handle(event) and self._options.ordered:
                held.add(event.stream_id)
            worker.events.popleft()

    async def _handle(self, event: Delivered) -> bool:
        """Process one event, and then ack or nack it. Returns whether the handler succeeded."""
        failure: Exception | None = None
        began_ns = time.perf_counter_ns()
        try:
            handling = self._handler(event)
            if isawaitable(handling):
                await handling
        except Exception as error:  # noqa: BLE001 - any exception means that the event has failed
            _log.exception(
                "subscription %r: the handler failed at %s@%d, which is retried up to %d times and then parked",
                *(
                    self._settler.name,
                    escape_controls(event.stream_id),
                    event.version,
                    self._options.max_retries,
                ),
            )
            failure = error
        else:
            if not isawaitable(handling):
                raise TypeError(
                    "the handler must be an `async def` function, but its result is not awaitable"
                )
        if telemetry.enabled(telemetry.EMITTER_BROADCAST):
            duration_ns = time.perf_counter_ns() - began_ns
            telemetry.emit(telemetry.EMITTER_BROADCAST, {"duration": duration_ns}, self._identity)
        await self._settle(event, failure)
        return failure is None

    async def _settle(self, event: Delivered, failure: Exception | None) -> None:
        try:
            if failure is None:
                await self._settler.ack(event)
            else:
                await self._settler.nack(event, reason=nack_reason(failure))
        except LeaseExpired:
            _log.warning(
                "subscription %r: the lease on %s@%d or an earlier event expired, so that event was redelivered. "
                "This is normal after a reset. If handlers need more than %d ms, increase max_work_ms; "
                "if they block the event loop, use asyncio.to_thread",
                *(self._settler.name, escape_controls(event.stream_id), event.version, self._max_work_ms),
            )


def nack_reason(error: Exception) -> str:
    """Return the error as text for a nack, truncated to REASON_BYTES at a character boundary."""
    text = repr(error).replace("\0", "\\0")
    return text.encode(errors="backslashreplace")[:REASON_BYTES].decode(errors="ignore")
