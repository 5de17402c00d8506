"""The workers of `subscription.run(handler)`, which process events and extend their leases meanwhile.

A fetched event waits in a lane, and one worker at a time drains a lane, so a stream's events never overlap. `run`
fetches a batch, and extends its leases until all workers are idle. With several workers, `_supply` also fetches events
of other streams for the idle ones. Waiting events with a lease in `_lost` are skipped. These tasks share one event
loop, but `shoal.sync` runs `_drain` on the caller's thread.
"""

# The *fetch policy* prefers large batches, which cost the node less, but must not let one slow stream leave the other
# workers idle. That could happen because each fetched event takes one of only `max_in_flight` leases, and a whole batch
# may belong to one stream. A single worker simply asks for `max_in_flight` events. Several workers follow these rules:
#
# 1. A fetch leaves a lease for each of the other workers, but always asks for at least one event (`_room`).
# 2. When all workers are idle, `run` asks for three quarters of `max_in_flight`, and keeps the rest for other streams.
#    It asks for one event per worker if that is more, as far as rule 1 allows.
# 3. While the workers get through that batch briskly (`BRISK_EVENTS`), `_supply` fetches nothing, because `run` will
#    soon fetch another large one. It does not wait like this if rule 1 makes a batch too small to occupy all workers.
# 4. After that, whenever some workers are idle, `_supply` asks for events of the streams that have no lane. It asks for
#    only one worker's share of `_room` at a time, because these events may again all belong to one slow stream.
# 5. Nothing is fetched while all workers are busy. So if all are stuck, another consumer can take over.

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import suppress
from inspect import isawaitable
from types import FrameType
from typing import Any, Protocol, cast

from shoal import telemetry
from shoal.base.futures import cancel_and_wait
from shoal.base.text import escape_controls
from shoal.errors import ShoalError
from shoal.model.machine.subscription_options import retries_without_end
from shoal.store.common.handlers import Handling
from shoal.types import Delivered, SubscriptionOptions

REASON_BYTES = 1_000
EXTENSIONS = 3
"""How many times a lease is extended in each `ack_timeout_ms`, so that it survives one failed extension."""
POLL_S = 0.1
"""How often idle workers ask for events while others are busy."""
BRISK_EVENTS = 20
"""Workers that handle this many events in `POLL_S` finish their batch first, since whole batches cost the node less."""

_log = logging.getLogger(__name__)

Handler = Callable[[Delivered], Awaitable[None]]


class Settler(Protocol):
    """The operations that a worker pool needs from its consumer to fetch, ack, nack and extend leases."""

    name: str
    is_stopped: bool

    @property
    def is_overdue(self) -> bool:
        """Whether the leases may have ended, through a reset or for lack of a timely ack or extension."""

    def begin_handling(self) -> Handling: ...
    def note_exit(self, event: Delivered, error: BaseException) -> None: ...
    async def next_batch(self, most: int, busy_streams: Sequence[str] = ()) -> Sequence[Delivered]: ...
    # This returns False if the ack must not wait for a batch. The caller then sends it with `ack`.
    def queue_ack(self, event: Delivered) -> bool: ...
    async def ack(self, event: Delivered) -> None: ...
    async def nack(self, event: Delivered, *, reason: str) -> None: ...
    async def extend_leases(self, leases: Sequence[str]) -> Collection[str]:
        """Extend `leases`, and return those that have already expired."""


class Lane:
    """Events that are handled one after another. The handler has been working on `current` since `since_ms`."""

    __slots__ = ("current", "events", "handling", "is_stuck", "since_ms")

    def __init__(self, events: Sequence[Delivered]) -> None:
        self.events = deque(events)
        self.current: Delivered | None = None
        self.handling: object = None
        """What the handler last returned. The warning about a stuck handler shows where this coroutine waits."""
        self.since_ms = 0
        self.is_stuck = False

    def merge(self, events: Sequence[Delivered]) -> None:
        """Add further events of its stream. A redelivery takes the place of its earlier delivery."""
        waiting = {event.position: event for event in self.events}
        for event in events:
            # After a reset of the subscription, attempts count from 1 again, and the current event must be handled once
            # more. So it can be in `waiting` too, and a further delivery then replaces that one, not `current`.
            running = None if event.position in waiting else self.current
            # A later attempt at the event that the handler is working on needs no second call, only the new lease.
            if running and running.position == event.position and running.attempt < event.attempt:
                self.current = event
            else:
                waiting[event.position] = event
        self.events = deque(waiting[position] for position in sorted(waiting))

    def leases(self) -> list[str]:
        """Return the leases of all its events, even while another thread takes the next one."""
        waiting = self.events.copy()
        current = self.current
        return [event.lease for event in (current, *waiting) if event is not None]


class Pool:
    """Processes events with several workers. Each stream has a lane, which any idle worker takes.

    A single worker has one lane for all streams, and so keeps the order of delivery. If the handler fails on an event
    in an `ordered` subscription, that stream's later events are not handled until they are redelivered. If a worker
    spends `max_work_ms` on one event, it is *stuck*, and the leases of its lane are no longer extended.
    """

    # A subclass in `shoal.sync` turns this off, because its handlers are plain functions.
    _awaits_handler = True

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
        self._lanes: dict[str, Lane] = {}
        """The lanes by stream id. The one lane of a single worker has the key ""."""
        # These are the keys of the lanes that wait for a worker.
        self._untaken: deque[str] = deque()
        self._workers: set[asyncio.Task[None]] = set()
        self._worker_ended = asyncio.Event()
        self._failure: BaseException | None = None
        self._task = cast("asyncio.Task[None]", asyncio.current_task())
        self._cancellations = self._task.cancelling()
        """The task's count of cancellations at the start. A higher count means that `run` itself is being cancelled."""
        self._has_ended = False
        # These leases have expired, or may have. Their events are skipped, because the store delivers them again.
        self._lost: set[str] = set()
        if telemetry.enabled(telemetry.EMITTER_POOL_CREATED):
            measured = {"system_time": telemetry.system_time()}
            about = {**self._identity, "pool_size": options.pool_size}
            telemetry.emit(telemetry.EMITTER_POOL_CREATED, measured, about)

    async def run(self) -> None:
        """Process events until the consumer is stopped. After an error, the workers that are not stuck finish first."""
        workers = self._options.pool_size
        most = self._options.max_in_flight
        # These are rules 1 and 2 of the fetch policy.
        if workers > 1:
            most = min(self._room, max(workers, most * 3 // 4))
        try:
            while not self._settler.is_stopped:
                self._lost.clear()
                self._add(await self._settler.next_batch(most))
                await self._supervise()
                if self._failure is not None:
                    raise self._failure
        finally:
            self._has_ended = True
            await cancel_and_wait(*self._workers)

    @property
    def _is_ending(self) -> bool:
        return self._has_ended or self._task.cancelling() > self._cancellations

    def _add(self, events: Sequence[Delivered]) -> None:
        workers = self._options.pool_size
        parts: dict[str, list[Delivered]] = {}
        for event in events:
            parts.setdefault(event.stream_id if workers > 1 else "", []).append(event)
        for key, part in parts.items():
            if key in self._lanes:
                self._lanes[key].merge(part)
            else:
                self._lanes[key] = Lane(part)
                self._untaken.append(key)
        self._start_workers()

    def _start_workers(self) -> None:
        for _ in range(min(len(self._untaken), self._options.pool_size - len(self._workers))):
            worker = asyncio.create_task(self._work(), name=f"worker {self._settler.name}")
            worker.add_done_callback(self._on_end)
            self._workers.add(worker)

    def _on_end(self, task: asyncio.Task[None]) -> None:
        """Handle the end of a worker or of `_supply`, and keep the first failure for `run` to raise."""
        failure = None if task.cancelled() else task.exception()
        # `_supply` is cancelled after each batch, which is no failure. The pool cancels workers only when `run` ends,
        # so before that, other code must have done it, such as a handler that cancels its own task.
        if task.cancelled() and task in self._workers:
            failure = RuntimeError("a worker's task was cancelled; to end `run`, call `stop` or cancel `run`")
        self._workers.discard(task)
        self._worker_ended.set()
        # If `run` already has a reason to end, a further failure must not replace it, and no worker is started here.
        if self._failure is not None or self._is_ending:
            return
        self._failure = failure
        if failure is None:
            # This callback runs a little after the worker has returned. A lane that was added in between may have got
            # no worker, because this one still counted towards `pool_size`.
            self._start_workers()
        elif self._workers:
            # `run` raises the failure only after the other workers have finished, which may take long, so log it now.
            _log.warning("subscription %r: `run` ends after its handlers: %r", self._settler.name, failure)

    async def _supervise(self) -> None:
        """Extend leases and keep idle workers supplied, until all workers are idle."""
        loop = asyncio.get_running_loop()
        # `_extend` also finds stuck workers, so a short `max_work_ms` shortens the period, down to 100 ms.
        period_s = min(self._options.ack_timeout_ms / EXTENSIONS, max(self._max_work_ms, 100)) / 1_000
        due_s = loop.time() + period_s
        supplying = None
        if self._options.pool_size > 1:
            supplying = asyncio.create_task(self._supply(), name=f"supply {self._settler.name}")
            supplying.add_done_callback(self._on_end)
        try:
            # After a failure, wait only while some worker is not stuck, because the stuck ones may never end.
            while self._workers and (self._failure is None or self._stuck < len(self._workers)):
                await asyncio.wait(self._workers, timeout=due_s - loop.time())
                if loop.time() >= due_s:
                    await self._extend()
                    due_s = loop.time() + period_s
        finally:
            if supplying is not None:
                await cancel_and_wait(supplying)

    async def _supply(self) -> None:
        """Fetch events for idle workers, by rules 3 to 5 of the fetch policy."""
        workers = self._options.pool_size
        # This start value makes the workers count as brisk until their pace has been measured once.
        held_before = self._held + BRISK_EVENTS
        # The left side is `_room` with no events held, which is the largest batch that rule 1 allows.
        fills_workers = self._options.max_in_flight - workers + 1 >= workers
        while fills_workers and held_before - self._held >= BRISK_EVENTS:
            held_before = self._held
            await asyncio.sleep(POLL_S)
        while self._failure is None and not self._settler.is_stopped:
            self._worker_ended.clear()
            idle = workers - len(self._workers)
            if idle and self._lanes:
                events = await self._settler.next_batch(max(1, self._room // workers), [*self._lanes])
                self._add(events)
                if events:
                    continue
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S if idle else None):
                    await self._worker_ended.wait()

    @property
    def _held(self) -> int:
        """The number of fetched events that still wait for a handler."""
        return sum(len(lane.events) for lane in self._lanes.values())

    @property
    def _room(self) -> int:
        """The largest batch that leaves a lease for every other worker, even if all of it waits for one handler."""
        # The waiting events have `_held` leases, and `pool_size - 1` more are left for the other workers.
        return max(1, self._options.max_in_flight - self._held - self._options.pool_size + 1)

    @property
    def _stuck(self) -> int:
        return sum(lane.is_stuck for lane in self._lanes.values())

    def _find_stuck(self) -> None:
        since_ms = self._now_ms() - self._max_work_ms
        for lane in self._lanes.values():
            if (event := lane.current) is not None and lane.since_ms <= since_ms and not lane.is_stuck:
                lane.is_stuck = True
                _log.warning(
                    "subscription %r: the handler is stuck at %s@%d after max_work_ms (%d ms), so other consumers may "
                    "get the event. Give the handler's calls a timeout, or increase max_work_ms. It waits at:\n%s",
                    *(self._settler.name, escape_controls(event.stream_id), event.version, self._max_work_ms),
                    "\n".join(  # `traceback` would read the source files on the event loop.
                        f'  File "{frame.f_code.co_filename}", line {frame.f_lineno}, in {frame.f_code.co_name}'
                        for frame in self._frames(lane.handling)
                    ),
                )

    def _frames(self, handling: Any, /) -> Iterator[FrameType]:
        """Yield the frames of a waiting handler. `Task.get_stack` would show only the outermost coroutine."""
        while (frame := getattr(handling, "cr_frame", None)) is not None:
            yield frame
            handling = handling.cr_await

    async def _extend(self) -> None:
        """Extend the leases of all events that do not wait for a stuck worker."""
        self._find_stuck()
        lanes = self._lanes.values()
        if self._options.pool_size > 1:  # Such a pool may never be idle, which is when `run` clears the set.
            self._lost.intersection_update(lease for lane in lanes for lease in lane.leases())
        # With every worker stuck, nobody will take the other lanes either, so their leases must expire too.
        if self._stuck >= self._options.pool_size:
            return
        kept = [lease for lane in lanes if not lane.is_stuck for lease in lane.leases()]
        try:
            self._lost.update(await self._settler.extend_leases(kept) if kept else ())
        # Let the handlers continue although their leases were not extended. A permanent error is raised again when
        # their events are acked.
        except ShoalError as error:
            _log.info("subscription %r: the leases could not be extended: %s", self._settler.name, error)
            if self._settler.is_overdue:
                self._lost.update(kept)

    async def _work(self) -> None:
        while self._untaken:
            key = self._untaken.popleft()
            try:
                await self._drain(self._lanes[key])
            finally:
                del self._lanes[key]

    async def _drain(self, lane: Lane) -> None:
        """Handle the events of a lane. A subclass may run this on another thread, and overrides `_on_loop` for that."""
        settler = self._settler
        while lane.events and not (settler.is_stopped or self._has_ended):
            # Extend the leases now if the periodic extension is late, as when a handler has blocked the event loop.
            if settler.is_overdue:
                await self._on_loop(self._extend())
            lane.since_ms = self._now_ms()
            # Set `current` before removing the event, so that `Lane.leases` on another thread cannot miss it.
            lane.current = event = lane.events[0]
            lane.events.popleft()
            if event.lease in self._lost or settler.is_stopped:
                lane.current = None
                continue
            failure = await self._handle(lane, event)
            # `Lane.merge` may have replaced the event by its redelivery, which has the newer lease.
            event, lane.current = lane.current, None
            if failure is not None and self._options.ordered:
                lane.events = deque(each for each in lane.events if each.stream_id != event.stream_id)
            if failure is not None or not self._queue_ack(event):
                await self._on_loop(self._settle(event, failure))
            if lane.is_stuck:  # Other consumers may have taken the events that waited for this worker.
                lane.is_stuck = False
                await self._on_loop(self._extend())

    async def _on_loop(self, call: Coroutine[Any, Any, None]) -> None:
        await call

    def _queue_ack(self, event: Delivered) -> bool:
        return self._settler.queue_ack(event)

    async def _handle(self, lane: Lane, event: Delivered) -> BaseException | None:
        """Call the handler, and return the exception with which the event has failed, or None."""
        failure: BaseException | None = None
        began_ns = time.perf_counter_ns()
        work = self._settler.begin_handling()
        try:
            lane.handling = handling = self._handler(event)
            if is_awaited := self._awaits_handler and isawaitable(handling):
                await handling
        except (Exception, asyncio.CancelledError) as error:
            # A handler also gets CancelledError from awaiting something that was cancelled.
            if isinstance(error, asyncio.CancelledError) and self._is_ending:
                raise
            _log.exception(
                "subscription %r: the handler failed at %s@%d, which is retried %s",
                *(self._settler.name, escape_controls(event.stream_id), event.version),
                "until it succeeds or is skipped"
                if retries_without_end(self._options)
                else f"up to {self._options.max_retries} times and then parked",
            )
            failure = error
        except BaseException as error:
            # Log it too, because a thread ends in silence on SystemExit, and so does a task that nobody awaits.
            if not isinstance(error, KeyboardInterrupt):
                where = self._settler.name, escape_controls(event.stream_id), event.version
                _log.warning("subscription %r: the handler ends `run` at %s@%d with %r", *where, error)
                self._settler.note_exit(event, error)
            raise
        else:
            if not is_awaited:
                self._check_result(handling)
        finally:
            work.is_over = True
        if telemetry.enabled(telemetry.EMITTER_BROADCAST):
            duration_ns = time.perf_counter_ns() - began_ns
            telemetry.emit(telemetry.EMITTER_BROADCAST, {"duration": duration_ns}, self._identity)
        return failure

    def _check_result(self, _result: object, /) -> None:
        """Raise TypeError if a result that was not awaited shows the wrong kind of handler."""
        raise TypeError("the handler must be an `async def` function, but its result is not awaitable")

    async def _settle(self, event: Delivered, failure: BaseException | None) -> None:
        if failure is None:
            await self._settler.ack(event)
        else:
            await self._settler.nack(event, reason=nack_reason(failure))


def nack_reason(error: BaseException) -> str:
    """Return the error as text for a nack, truncated to REASON_BYTES at a character boundary."""
    text = repr(error).replace("\0", "\\0")
    return text.encode(errors="backslashreplace")[:REASON_BYTES].decode(errors="ignore")
