"""A consumer of a subscription, built on `pull` and `ack`. Embedded and remote stores share it.

The consumer pulls a batch of leased events into a buffer, and hands them out one by one, or all at once to the workers
of `run`. Acks are collected and sent together, at the latest before the next pull. `BatchSizer` keeps a batch small
enough to be finished long before its leases expire.

A buffered event must not be handed out once its lease has ended. Two checks see to that:

- A lease is *revoked* if it is known to have ended, as after the nack of an earlier event of its stream in an ordered
  subscription. `_fill` drops such events.
- The buffer is *overdue* if its leases may have ended: too much time has passed, the store has refused a lease, or the
  subscription was reset. `_fill` then asks the store to extend them, and drops the events for which that fails.
"""

# If the store refuses a lease, its event is simply delivered again. Only if the program's own work has *outlasted* the
# ack timeout does the consumer raise LeaseExpired unasked, because the program must then change. `LostLeases` tells the
# cases apart, by timing each event from `hand_out` on.
#
# `busy_streams` are the streams on which workers are still busy. A pull leaves their events for later.

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from operator import attrgetter
from typing import Any, Literal, Self, TypeVar

from msgspec.structs import replace

from shoal.base import timeouts
from shoal.base.futures import cancel_and_wait, resolve
from shoal.base.processes import Home
from shoal.base.text import escape_controls
from shoal.errors import (
    LeaseExpired,
    NoLeader,
    NoQuorum,
    NotFound,
    OutcomeUnknown,
    ShoalError,
    ShuttingDown,
    Unreachable,
)
from shoal.store.api import MAX_WORK_MS, Consumer, Subscriptions
from shoal.store.common.brief_calls import briefly
from shoal.store.common.handlers import Handling, begin_handling
from shoal.store.common.spans import Span, one_history
from shoal.store.consumer.acks import WAITING_ACKS, Acks, LostLeases
from shoal.store.consumer.worker_pool import Handler, Pool, nack_reason
from shoal.types import Delivered, NackAction, Subscription, SubscriptionOptions

WAIT_MS = 10_000
"""How long one pull waits for its first event. If none arrives, the consumer pulls again."""
FIRST_BATCH = 32
LARGEST_BATCH = 1_000
REMEMBERED_NACKS = 1_000

OnAttempt = Callable[[ShoalError | None], Awaitable[None]]
"""A callback that is awaited after a request succeeds or fails with a retryable error.

After a failure, the callback receives the error and should pause before the retry. After a success, it receives None.
"""
KeepAlive = Callable[[str, str], Coroutine[Any, Any, None]]
"""A function that takes a subscription name and a consumer name, and sends keep-alives until cancelled."""
T = TypeVar("T")
_LEFT = "this consumer was left when its `async with` block ended; call subscribe again"
_log = logging.getLogger(__name__)


def unique_consumer_name() -> str:
    """Return a unique consumer name that begins with the host name."""
    return f"{socket.gethostname()[:64]}-{secrets.token_hex(4)}"


class BatchSizer:
    """Decides how many events to ask for, so that they are processed long before their leases expire."""

    def __init__(self, options: SubscriptionOptions, least: int = 1) -> None:
        self._lease_ms = options.ack_timeout_ms
        # A batch must also finish within `consumer_timeout_ms`, after which the node removes a silent consumer.
        self._allowed_ms = min(options.ack_timeout_ms, options.consumer_timeout_ms)
        self._most = min(LARGEST_BATCH, options.max_in_flight)
        self.least = least
        self.count = min(FIRST_BATCH, self._most)
        self._fetched_ms = 0
        self._renewed_ms = 0
        self._got = 0

    def fetched(self, got: int, now_ms: int, transfer_ms: int = 0) -> None:
        """Note that `got` leased events arrived at `now_ms`, after `transfer_ms` on their way."""
        self._got = got
        # Leases are renewed during the transfer, so it may take all the allowed time, and not just a quarter.
        self._fetched_ms = now_ms - transfer_ms // 4
        self.renewed(now_ms)

    def renewed(self, now_ms: int) -> None:
        """Note that the store accepted an ack or extension at `now_ms`, which renews the remaining leases."""
        self._renewed_ms = now_ms

    def may_have_expired(self, now_ms: int) -> bool:
        """Return whether the batch's leases may have expired, which lets other consumers receive its events."""
        return now_ms - self._renewed_ms >= self._lease_ms

    def consumed(self, now_ms: int) -> None:
        """Adjust the batch size, based on how long each event of the last batch took to arrive and be processed."""
        if not self._got:
            return
        took_ms = now_ms - self._fetched_ms
        # Halve the size if a full batch would take over a quarter of the allowed time. Double it if a full batch took
        # at most a tenth.
        if took_ms * max(1, self.count / self._got) > self._allowed_ms / 4:
            self.count = max(self.count // 2, min(self.least, self._most))
        elif self._got >= self.count and took_ms <= self._allowed_ms / 10:
            self.count = min(self.count * 2, self._most)
        self._got = 0


class PullingConsumer(Consumer):
    """Implements `shoal.store.api.Consumer`. One task may iterate, and any task may ack.

    - Errors from the store are raised unchanged, and iteration can continue afterwards. Events that were leased but not
      yet yielded stay in the buffer or are delivered again.
    - If an `on_attempt` callback is given, calls that fail with a temporary error are retried instead.
    - The `keep_alive` function runs in the background during the `async with` block.
    - After a lease is refused, as happens after a reset, the buffered events are checked with the store before any more
      are handed out. The same happens when the result of `resets` changes, which lets a store report a reset at once.
    - `history` returns the store's history id, by which a delete recognises a handler of this subscription.
    - `transfer_ms` returns how long the latest batch was on its way. A slow link thus makes the batches smaller.
    - Entering twice, iterating outside of `async with`, or iterating in two tasks raises RuntimeError.
    """

    def __init__(
        self,
        subscriptions: Subscriptions,
        create: Callable[[], Awaitable[Subscription]],
        name: str,
        consumer: str,
        *,
        store_id: str,
        history: Callable[[], str] = str,
        now_ms: Callable[[], int],
        on_attempt: OnAttempt | None = None,
        keep_alive: KeepAlive | None = None,
        resets: Callable[[], int] = int,
        transfer_ms: Callable[[], int] = int,
    ) -> None:
        self.name = name
        self.consumer = consumer
        self._subscriptions = subscriptions
        self._create = create
        # All calls share this span, through which `one_history` notices a restore of the store between them.
        self._span = Span()
        self._store_id = store_id
        self._history = history
        self._handling: Handling | None = None
        """The work of the loop's body on the event that it has got last."""
        self._now_ms = now_ms
        self._options = SubscriptionOptions()
        self._sizer = BatchSizer(self._options)
        self._transfer_ms = transfer_ms
        self._on_attempt = on_attempt
        self._keep_alive = keep_alive
        self._keep_alive_task: asyncio.Task[None] | None = None
        self._lost = LostLeases(name, now_ms)
        self._acks = Acks(self._ack_leases, now_ms, self._lost)
        self._state: Literal["new", "entered", "left"] = "new"
        self._iterating = False
        self._buffer: deque[Delivered] = deque()
        self._revoked: set[str] = set()
        """Leases that a nack has ended. Only the iterating caller changes the buffer, since it may be a thread."""
        self._nacked: dict[str, int] = {}
        """The position of the latest nack in each stream of an ordered subscription."""
        self._fetches = 0
        self._current: Delivered | None = None
        self._failure: tuple[Delivered, BaseException] | None = None
        """The event at which the program has ended with an error, and that error."""
        self._last_lease = ""
        """The lease of the batch's last event, whose ack is sent at once."""
        self._pulling: asyncio.Task[tuple[list[Delivered], int]] | None = None
        # These count the subscription's resets and the store's refusals of leases. The default, `int`, always gives 0.
        self._resets = resets
        self._refusals = 0
        self._checked = (0, 0)
        """The value of `_doubts` when the store last confirmed the leases of the buffered events."""
        # This records the process and the event loop that entered the consumer. No others may await its calls.
        self._home: Home | None = None
        # `_fetch` waits for this future instead of the pull itself, so that `stop` can end the wait too.
        self._woken: asyncio.Future[None] | None = None
        self.is_stopped = False

    # -- beginning and end -----------------------------------------------------------------------

    def __await__(self) -> Generator[Any, None, str]:
        yield from self._create().__await__()
        return self.name

    async def __aenter__(self) -> Self:
        if self._state != "new":
            raise RuntimeError("a consumer can only be entered once; call subscribe again")
        self._options = (await self._retrying(self._create, _awaits_leader)).options
        self._sizer = BatchSizer(self._options)
        self._lost.ack_timeout_ms = self._options.ack_timeout_ms
        self._state = "entered"
        self._home = Home("this consumer")
        if self._keep_alive is not None:
            sending = self._keep_alive(self.name, self.consumer)
            self._keep_alive_task = asyncio.create_task(sending, name=f"keep-alive {self.name}")
        return self

    async def __aexit__(self, *exc: object) -> None:
        if self._home is not None and self._home.is_inherited:
            return  # the parent process is still consuming
        self._require_home()
        self._state = "left"
        self._end_handling()
        error = exc[1] if len(exc) > 1 else None
        if self._current is not None and isinstance(error, BaseException):
            self.note_exit(self._current, error)
        try:
            with one_history(self._span):
                await self._leave()
        except Exception:
            # If an exception ended the `async with` block, do not hide it behind an error from the cleanup.
            if error is None:
                raise

    def note_exit(self, event: Delivered, error: BaseException) -> None:
        """Note that `error` ends the program's work at `event`. Unless it is a normal exit, the event has failed."""
        # Otherwise the event would go first again at each start, and so stop all streams.
        if isinstance(error, Exception) or (isinstance(error, SystemExit) and error.code):
            self._failure = event, error

    def stop(self) -> None:
        self.is_stopped = True
        if self._home is not None:
            self._home.call_soon(self._wake)

    def _wake(self, _pull: object = None) -> None:
        if self._woken is not None:
            resolve(self._woken, None)

    def _require_home(self) -> None:
        if self._home is not None:
            self._home.require()

    async def _leave(self) -> None:
        """Send the pending acks and leave the subscription. Every step is tried even if an earlier step failed."""
        async with AsyncExitStack() as steps:  # the steps run in reverse order
            if self._keep_alive_task is not None:
                # Stop the keep-alives only after leaving the subscription, or the node would assume that the consumer
                # crashed.
                steps.push_async_callback(cancel_and_wait, self._keep_alive_task)
            steps.push_async_callback(
                self._tell_node, partial(self._subscriptions.leave, self.name, self.consumer)
            )
            if self._failure is not None:
                event, failure = self._failure
                nack = partial(self._subscriptions.nack, self.name, [event.lease], "retry", None)
                steps.push_async_callback(self._tell_node, partial(nack, nack_reason(failure)))
            steps.push_async_callback(_unless_gone, self._send_acks)
            if self._pulling is not None:
                await cancel_and_wait(self._pulling)

    async def _tell_node(self, call: Callable[[], Awaitable[object]]) -> None:
        """Make a last call that only speeds up a redelivery, so an outage must neither delay nor fail the exit."""
        try:
            async with asyncio.timeout(timeouts.RETRY_MS / 1_000):
                await _unless_gone(partial(briefly, call))
        except (ShoalError, TimeoutError) as error:
            if isinstance(error, ShoalError) and not error.retryable:
                raise
            _log.warning(
                "subscription %r: the consumer stops without telling its node, which will redeliver what was not "
                "acknowledged: %s",
                *(self.name, escape_controls(str(error)) or "no leader responded"),
            )

    # -- iterating -------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivered:
        self._begin_iterating()
        try:
            if self._acks.due(self._now_ms()):
                await self._send_acks()
            if not self._buffer or self._revoked or self.is_overdue:
                await self._fill()
            if self.is_stopped:
                await self._send_acks()
                raise StopAsyncIteration
            self._current = self._lost.hand_out(self._buffer.popleft())
            self.hand_to_caller()
            return self._current
        finally:
            self._iterating = False

    def next_buffered(self) -> Delivered | None:
        """Return the next event if that needs no call of the store. The iterating thread may call this directly."""
        is_ready = self.is_between_events and self._buffer and not (self._revoked or self.is_stopped)
        if not is_ready or self.is_overdue or self._acks.due(self._now_ms()):
            return None
        self._current = event = self._lost.hand_out(self._buffer.popleft())
        self.hand_to_caller()
        return event

    def begin_handling(self) -> Handling:
        """Make the calling task or thread a handler of this subscription, until the result is marked as over."""
        return begin_handling(self.name, self._history)

    def hand_to_caller(self) -> None:
        """Make the calling task or thread a handler of this subscription, until the next event is asked for."""
        self._end_handling()
        self._handling = self.begin_handling()

    def _end_handling(self) -> None:
        if self._handling is not None:
            self._handling.is_over = True

    @property
    def is_between_events(self) -> bool:
        """Whether the consumer is entered and nobody waits for an event, so queued acks are sent before any pull."""
        return self._state == "entered" and not self._iterating

    def _begin_iterating(self) -> None:
        self._require_home()
        if self._state != "entered":
            raise RuntimeError(
                _LEFT
                if self._state == "left"
                else "enter the consumer first: `async with store.subscriptions.subscribe(...) as consumer`"
            )
        if self._iterating:
            raise RuntimeError("another task is iterating over this consumer; subscribe once per task")
        self._iterating = True
        self._end_handling()

    async def _fill(self, most: int = LARGEST_BATCH) -> None:
        """Wait until the buffer contains events whose leases this consumer still holds, or until `stop`."""
        await self._drop_lost()
        while not self._buffer and not self.is_stopped:
            await self._send_acks()
            self._lost.trim()
            await self._fetch(most)
            if self._checked != self._doubts:
                await self._drop_lost()

    async def _drop_lost(self) -> None:
        if self._buffer and self.is_overdue:
            leases = [event.lease for event in self._buffer if event.lease not in self._revoked]
            try:
                lost = await self.extend_leases(leases)
            except NotFound:
                # The subscription was deleted, which the next pull reports.
                lost = set(leases)
            except ShoalError as error:
                if not (self.is_stopped and error.retryable):
                    raise
                lost = set(leases)  # They would not be handed out anyway.
            self._revoked |= lost
        self._buffer = deque(event for event in self._buffer if event.lease not in self._revoked)
        self._revoked.clear()

    async def _fetch(self, most: int, busy_streams: Sequence[str] = ()) -> None:
        """Pull events into the buffer.

        If the caller is cancelled, the pull continues in the background, and the next `_fetch` uses its result.
        """
        if self._pulling is None:
            if not busy_streams:  # Otherwise workers still have events of earlier pulls.
                self._sizer.consumed(self._now_ms())
                self._checked = self._doubts
            self._pulling = asyncio.create_task(self._pull(most, busy_streams), name=f"pull {self.name}")
            self._pulling.add_done_callback(self._wake)
        while not self._pulling.done():
            self._woken = asyncio.get_running_loop().create_future()
            if self.is_stopped:
                return
            await self._woken
        if self.is_stopped and not self._pulling.cancelled():
            return  # The pull may have ended with an outage, which no longer concerns the program.
        done, self._pulling = self._pulling, None
        if done.cancelled():  # another task has closed the consumer
            raise RuntimeError(_LEFT)
        events, fetched_ms = done.result()
        if events:
            self._fetches += 1
            self._buffer.extend(events)
            self._last_lease = events[-1].lease
            # `fetched` restarts the clock of the leases, which must not hide that the workers' older ones are overdue.
            if not (busy_streams and self.is_overdue):
                self._sizer.consumed(fetched_ms)
                self._sizer.fetched(len(events), fetched_ms, self._transfer_ms())
            self._acks.limit = max(WAITING_ACKS, self._sizer.count)
        # Restart the timer for sending acks, so that the wait for events does not make the next ack due at once.
        self._acks.idle()

    async def _pull(self, most: int, busy_streams: Sequence[str]) -> tuple[list[Delivered], int]:
        count = min(most, self._sizer.count)
        # A pull that names busy streams does not wait, because they may be free at any moment.
        wait_ms = 0 if busy_streams else WAIT_MS
        pull = partial(self._subscriptions.pull, self.name, count, wait_ms, self.consumer)
        if busy_streams:
            pull = partial(pull, busy_streams=busy_streams)
        # `briefly` makes the client give up after a few attempts, so that `_retrying` decides whether to continue.
        return await self._retrying(partial(briefly, pull), is_pull=True), self._now_ms()

    async def _retrying(
        self,
        call: Callable[[], Awaitable[T]],
        is_temporary: Callable[[ShoalError], bool] = attrgetter("retryable"),
        *,
        is_pull: bool = False,
    ) -> T:
        """Make a call and retry it while errors are temporary. After `stop` or while closing, try only once."""
        while True:
            began_ms = self._now_ms()
            is_work = is_pull
            try:
                with one_history(self._span):
                    result = await call()
            except ShoalError as error:
                if self._on_attempt is None or not is_temporary(error) or self._is_ending:
                    raise
                is_work = False
                await self._on_attempt(error)
            else:
                if self._on_attempt is not None:
                    await self._on_attempt(None)
                return result
            finally:
                # Time spent on calls and outages does not count as the program's work on the events that it holds.
                # A pull does count, because the program has chosen to hold them while it waits for the next one.
                self._lost.waited_ms += 0 if is_work else self._now_ms() - began_ms

    @property
    def _is_ending(self) -> bool:
        return self._state == "left" or self.is_stopped

    async def _settling(self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry an ack or a nack. Once the consumer is ending, the call gets the client's usual time limit."""
        if not self._is_ending:
            try:
                return await self._retrying(partial(briefly, call))
            except ShoalError as error:
                if self._on_attempt is None or not error.retryable:
                    raise
        # The consumer is ending, perhaps since the attempts above began. This last attempt must not give up early.
        return await self._retrying(call)

    async def _ack_leases(self, leases: list[str]) -> int:
        try:
            checkpoint = await self._settling(partial(self._subscriptions.ack_leases, self.name, leases))
        except LeaseExpired:
            self._refusals += 1
            raise
        self._sizer.renewed(self._now_ms())
        return checkpoint

    # -- settling --------------------------------------------------------------------------------

    async def ack(self, event: Delivered) -> None:
        # Acks are sent in batches, so this call may raise LeaseExpired for an event from an earlier `ack` call.
        self._check_not_left()
        if not self.queue_ack(event):
            await self._send_acks()

    def queue_ack(self, event: Delivered) -> bool:
        """Queue an ack, and return whether it may wait. If not, call `ack`. Any thread may call this directly."""
        if self._state == "left":
            return False
        self._current = None
        due = self._acks.add(event)
        # Send the ack of a redelivered event at once. Otherwise a consumer that keeps crashing could lose the ack every
        # time. An event that came again only because of this consumer's nack of an earlier one shows no crash.
        is_repeat = event.attempt > 1 and event.position <= self._nacked.get(event.stream_id, event.position)
        # Also send it at once while a pull is waiting for new events, because the batch of acks may not fill for
        # a long time.
        return not (due or is_repeat or event.lease == self._last_lease or self._pulling is not None)

    async def nack(
        self, event: Delivered, action: NackAction = "retry", delay_ms: int | None = None, reason: str = ""
    ) -> None:
        self._check_not_left()
        self._current = None
        await self._acks.send_waiting()
        # In an ordered subscription, a nack invalidates the buffered later events of the same stream. Note their leases
        # before sending the nack. Afterwards, the buffer may also hold valid redeliveries of those events.
        holds_back = self._options.ordered and action != "skip"
        held = self._held_back_by(event) if holds_back else set()
        fetches = self._fetches
        try:
            await self._settling(
                partial(self._subscriptions.nack, self.name, [event.lease], action, delay_ms, reason)
            )
        except LeaseExpired:
            self._refusals += 1
            self._lost.refused([event])
        self._lost.settled([event.lease])
        if holds_back:
            if len(self._nacked) >= REMEMBERED_NACKS:
                self._nacked.clear()
            self._nacked[event.stream_id] = event.position
            # A pull that overlaps the nack may bring later events of the stream, whose leases have just ended.
            if self._pulling is not None or fetches != self._fetches:
                self._refusals += 1
        if held:
            self._revoked |= held
            kept = [each.lease for each in self._buffer.copy() if each.lease not in self._revoked]
            self._last_lease = kept[-1] if kept else ""
        self._lost.raise_outlasted()

    def _held_back_by(self, failed: Delivered) -> set[str]:
        """Return the leases of the buffered events that come after the event `failed` in the same stream.

        The store revokes these leases because of that failure.
        """
        return {
            event.lease
            for event in self._buffer.copy()
            if event.stream_id == failed.stream_id and event.position > failed.position
        }

    async def extend(self, event: Delivered) -> None:
        self._check_not_left()
        if await self._extend([event.lease]):
            self._refusals += 1
            raise LeaseExpired(
                f"event {event.version} of {event.stream_id!r} was delivered again", leases=[event.lease]
            )
        self._lost.extended(event.lease)

    @property
    def _doubts(self) -> tuple[int, int]:
        """A value that changes with each sign that the subscription may have been reset."""
        return self._refusals, self._resets()

    @property
    def is_overdue(self) -> bool:
        """Whether the leases may have ended, through a reset or for lack of a timely ack or extension."""
        return self._checked != self._doubts or self._sizer.may_have_expired(self._now_ms())

    async def extend_leases(self, leases: Sequence[str]) -> set[str]:
        """Extend the batch's remaining `leases`, and return those that were lost."""
        lost = set[str]()
        while True:
            doubts = self._doubts
            lost |= await self._extend([lease for lease in leases if lease not in lost])
            # A reset during the request may have ended leases that were just confirmed. In that case, ask again.
            if doubts == self._doubts:
                self._checked = doubts
                return lost

    async def _extend(self, leases: Sequence[str]) -> set[str]:
        kept = list(leases)
        lost: set[str] = set()
        while kept:
            try:
                await self._retrying(partial(briefly, partial(self._subscriptions.extend, self.name, kept)))
            except LeaseExpired as error:
                lost |= set(error.facts.get("leases") or kept)
                kept = [lease for lease in kept if lease not in lost]
            else:
                break
        self._sizer.renewed(self._now_ms())
        # Send the queued acks now, or the leases of those events would expire while a slow handler runs. If sending
        # fails, the acks stay queued for the next flush, which raises any error.
        with suppress(ShoalError):
            await self._acks.send_waiting()
        return lost

    async def flush(self) -> None:
        self._require_home()
        await self._acks.send_waiting()
        self._lost.raise_any()

    async def _send_acks(self) -> None:
        """Like `flush`, but raise LeaseExpired only if the program's own work has outlasted a lease."""
        await self._acks.send_waiting()
        self._lost.raise_outlasted()

    def _check_not_left(self) -> None:
        self._require_home()
        if self._state == "left":
            raise RuntimeError(
                "this consumer was left when its `async with` block ended, and its leases were released"
            )

    # -- a pool of workers -----------------------------------------------------------------------

    async def run(self, handler: Handler, *, max_work_ms: int = MAX_WORK_MS) -> None:
        await self.run_workers(handler, max_work_ms, self._options.pool_size)

    async def run_workers(
        self, handler: Handler, max_work_ms: int, workers: int, make_pool: Callable[..., Pool] = Pool
    ) -> None:
        """Like `run`, with this number of workers instead of the subscription's `pool_size`."""
        if not callable(handler):
            raise TypeError(f"the handler must be an `async def` function, not {type(handler).__name__}")
        if not isinstance(max_work_ms, int | float):
            raise TypeError(f"max_work_ms must be a number, not {type(max_work_ms).__name__}")
        self._begin_iterating()
        try:
            options = replace(self._options, pool_size=workers)
            self._sizer.least = workers
            self._lost.advice = (
                f". If handlers need more than {max_work_ms} ms, increase max_work_ms; "
                "if they block the event loop, use asyncio.to_thread"
            )
            await make_pool(self, handler, options, max_work_ms, self._now_ms, self._store_id).run()
            await self._send_acks()
        finally:
            self._sizer.least = 1
            self._lost.advice = ""
            self._iterating = False

    async def next_batch(self, most: int, busy_streams: Sequence[str] = ()) -> Sequence[Delivered]:
        """Return up to `most` events for the workers. Wait for some, unless they still work on `busy_streams`."""
        if busy_streams:
            await self._send_acks()
            await self._fetch(most, busy_streams)
        else:
            await self._fill(most)
        events, self._buffer = self._buffer, deque()
        # Several workers finish in any order, and the next call sends their acks. Whole batches cost the node less.
        if self._sizer.least > 1:
            self._last_lease = ""
        return events


def _awaits_leader(error: ShoalError) -> bool:
    """Whether a node was reached, but its leader was missing or slow. A wrong address must end the program."""
    # `last` is the code of the error with which the client's last attempt ended.
    is_slow = isinstance(error, OutcomeUnknown) and error.facts.get("last") != Unreachable.code
    return is_slow or isinstance(error, NoLeader | NoQuorum)


async def _unless_gone(call: Callable[[], Awaitable[object]]) -> None:
    """Make a cleanup call, ignoring the errors for a deleted subscription or a closing store."""
    with suppress(NotFound, ShuttingDown):
        await call()
