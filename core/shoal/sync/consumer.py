"""A consumer of a subscription, with blocking calls."""

# The real consumer is asynchronous, and lives on an event loop in another thread. `_loop.call` runs a coroutine there,
# and blocks until it ends. Some shortcuts avoid that change of threads. They first check `_loop.is_usable`, so that a
# call which the loop would refuse takes the normal way, and gets its error.
#
# `run` reuses the asynchronous `Pool`, which fetches events into a queue, the *lane*, and extends their leases. The
# pool's coroutine `_drain` calls the handler for each event of the lane. The handler must run on the caller's thread,
# so `_drain` is sent there as a `_Job`. That thread has no event loop for it, and runs it with a single `send(None)`.
# Nothing in `_drain` may therefore suspend: the handler is a plain function, and `_on_loop` blocks instead.
#
# The two threads share the lane without a lock. Only the caller takes events from it, and it stores each in
# `Lane.current` before removing it from the queue. So the loop always finds the event when it extends the leases.

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from inspect import iscoroutine, iscoroutinefunction
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple, Self, cast

from shoal.base.futures import fail, resolve
from shoal.base.processes import inherited_error
from shoal.store import api
from shoal.store.consumer.consumer import PullingConsumer
from shoal.store.consumer.worker_pool import Lane, Pool
from shoal.sync.link import Runner, thread_of
from shoal.sync.loop import LoopCall, LoopThread
from shoal.sync.mailbox import Mailbox, new_mailbox
from shoal.system.own_threads import active_gevent, unpatched
from shoal.types import Delivered, NackAction

_NOT_PLAIN = "shoal.sync needs a plain function as handler; for `async def`, use shoal.open or shoal.connect"


class _Job(NamedTuple):
    """A batch to handle on the caller's thread. `work` blocks and never suspends, so it needs no event loop."""

    work: Callable[[], Coroutine[Any, Any, None]]
    done: asyncio.Future[None]


class _Caller:
    """The thread or greenlet that has called `run`."""

    def __init__(self) -> None:
        self.jobs: Mailbox[_Job | None] = new_mailbox()
        # Under gevent, the patched `get_ident` would identify the greenlet, and not the real thread.
        self._thread = unpatched("get_ident")()
        self._greenlet = (gevent := active_gevent()) and gevent.getcurrent()

    def frame(self) -> FrameType | None:
        """Return the caller's innermost frame, so that the log can show where a handler is stuck."""
        # A greenlet has a `gr_frame` only while it is suspended. Otherwise its thread has the frame.
        return getattr(self._greenlet, "gr_frame", None) or sys._current_frames().get(self._thread)  # noqa: SLF001 - documented


class _CallersPool(Pool):
    """A pool whose one worker is the caller, which turns to the loop's thread only when the store must be called."""

    _awaits_handler = False

    def __init__(self, loop: LoopThread, caller: _Caller, *rest: Any) -> None:
        super().__init__(*rest)
        self._loop = loop
        self._caller = caller

    async def _drain(self, lane: Lane) -> None:
        self._caller.jobs.put(job := _Job(partial(super()._drain, lane), asyncio.Future()))
        await job.done

    async def _on_loop(self, call: Coroutine[Any, Any, None]) -> None:
        self._loop.call(call)

    def _queue_ack(self, event: Delivered) -> bool:
        return self._loop.is_usable and super()._queue_ack(event)

    def _check_result(self, result: object, /) -> None:
        if iscoroutine(result):  # The event is unprocessed, and must not be acknowledged.
            result.close()
            raise TypeError(_NOT_PLAIN)

    def _frames(self, _handling: Any, /) -> Iterator[FrameType]:
        return reversed([frame for frame, _ in walk_stack(self._caller.frame())])


@api.documented_by(api.Consumer)
class Consumer(Iterator[Delivered]):
    """`shoal.store.api.Consumer` with blocking calls. Use it with `with`, and iterate over it in one thread only."""

    def __init__(self, loop: Runner, consumer: api.Consumer) -> None:
        self._runner = loop  # keeps the store open
        self._loop = thread_of(loop)
        self._consumer = cast("PullingConsumer", consumer)

    def __enter__(self) -> Self:
        self._loop.call(self._consumer.__aenter__())
        return self

    def __exit__(self, *exc: object) -> None:
        self._loop.call_to_close(self._consumer.__aexit__(*exc))

    def __next__(self) -> Delivered:
        if self._loop.is_usable and (event := self._consumer.next_buffered()) is not None:
            return event
        try:
            event = self._loop.call(self._next())
        except StopAsyncIteration:
            raise StopIteration from None
        self._consumer.hand_to_caller()  # The handler is this thread, and not the task that has fetched the event.
        return event

    async def _next(self) -> Delivered:
        return await anext(self._consumer)

    def ack(self, event: Delivered) -> None:
        # The loop need not be called if the ack may wait for its batch (`queue_ack`), and nobody waits for an event
        # (`is_between_events`), because the next pull then sends the ack first. The order of the two matters. If the
        # check came first, another thread could begin a long pull in between, and leave this ack waiting.
        if not (
            self._loop.is_usable and self._consumer.queue_ack(event) and self._consumer.is_between_events
        ):
            self._loop.call(self._consumer.ack(event))

    def nack(
        self, event: Delivered, action: NackAction = "retry", delay_ms: int | None = None, reason: str = ""
    ) -> None:
        self._loop.call(self._consumer.nack(event, action, delay_ms, reason))

    def extend(self, event: Delivered) -> None:
        self._loop.call(self._consumer.extend(event))

    def flush(self) -> None:
        self._loop.call(self._consumer.flush())

    def stop(self) -> None:
        self._consumer.stop()

    def run(self, handler: Callable[[Delivered], None], *, max_work_ms: int = api.MAX_WORK_MS) -> None:
        """Call `handler`, a plain function, for each event. The calls run in this thread, one at a time.

        An event is acknowledged when the handler returns, and retried if the handler raises an exception. The lease is
        extended while the handler runs, for at most `max_work_ms`. `pool_size` has no effect. The method runs until
        `stop` is called, the store raises an error, or the thread is interrupted, for example by Ctrl-C. Raises
        TypeError if `handler` is an `async def` function.
        """
        if iscoroutinefunction(handler) or iscoroutinefunction(getattr(handler, "__call__", None)):  # noqa: B004 - this inspects `__call__`, and is not a test for callables
            raise TypeError(_NOT_PLAIN)
        if not callable(handler):
            raise TypeError(f"the handler must be a plain function, not {type(handler).__name__}")
        caller = _Caller()

        def work() -> None:
            while (job := caller.jobs.get()) is not None:
                try:
                    job.work().send(None)
                except StopIteration:
                    # This is how `send` reports that the coroutine has returned.
                    self._loop.submit(partial(resolve, job.done, None))
                except Exception as error:  # noqa: BLE001 - `outcome` raises it, once the pool has ended
                    self._loop.submit(partial(fail, job.done, error))
                if self._loop.is_inherited:  # the handler has forked, and this is its child
                    raise inherited_error("this consumer")
            call.outcome()

        # The pool runs on the loop with one worker, while this thread runs `work`. When the pool ends, None in the
        # mailbox ends the loop in `work`, and `call.outcome` raises the pool's error, if it has one.
        pool = partial(_CallersPool, self._loop, caller)
        running = self._consumer.run_workers(cast("Any", handler), max_work_ms, 1, pool)
        call = LoopCall(running, ended=partial(caller.jobs.put, None))
        self._loop.run_while(call, work)
