"""A consumer of a subscription, with blocking calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from inspect import iscoroutine, iscoroutinefunction
from typing import Any, NamedTuple, Self, cast

from shoal.base.futures import resolve
from shoal.base.processes import inherited_error
from shoal.store import api
from shoal.store.consumer.consumer import PullingConsumer
from shoal.sync.link import Runner, thread_of
from shoal.sync.loop import LoopCall
from shoal.sync.mailbox import Mailbox, new_mailbox
from shoal.types import Delivered, NackAction

_NOT_PLAIN = "shoal.sync needs a plain function as handler; for `async def`, use shoal.open or shoal.connect"


class _Job(NamedTuple):
    """An event to handle on the caller's thread. The future `failure` gets the handler's exception, or None."""

    event: Delivered
    failure: asyncio.Future[Exception | None]


def _failure_of(handler: Callable[[Delivered], object], event: Delivered) -> Exception | None:
    """Call the handler, and return its exception or None."""
    try:
        result = handler(event)
    except Exception as error:  # noqa: BLE001 - any error means that the event has failed
        return error
    # An async handler has only returned a coroutine, which nothing here awaits. Raise, so that the unprocessed event is
    # not acknowledged.
    if iscoroutine(result):
        result.close()
        raise TypeError(_NOT_PLAIN)
    return None


@api.documented_by(api.Consumer)
class Consumer(Iterator[Delivered]):
    """`shoal.store.api.Consumer` with blocking calls. Use it with `with`, and iterate over it in one thread only."""

    def __init__(self, loop: Runner, consumer: api.Consumer) -> None:
        self._runner = loop  # keeps the store open
        self._loop = thread_of(loop)
        self._consumer = consumer

    def __enter__(self) -> Self:
        self._loop.call(self._consumer.__aenter__())
        return self

    def __exit__(self, *exc: object) -> None:
        self._loop.call_to_close(self._consumer.__aexit__(*exc))

    def __next__(self) -> Delivered:
        try:
            return self._loop.call(self._next())
        except StopAsyncIteration:
            raise StopIteration from None

    async def _next(self) -> Delivered:
        return await anext(self._consumer)

    def ack(self, event: Delivered) -> None:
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
        jobs: Mailbox[_Job | None] = new_mailbox()

        async def enqueue(event: Delivered) -> None:
            job = _Job(event, asyncio.Future())
            jobs.put(job)
            failure = await job.failure
            if failure is not None:
                raise failure

        def work() -> None:
            while (job := jobs.get()) is not None:
                if not job.failure.cancelled():
                    self._loop.submit(partial(resolve, job.failure, _failure_of(handler, job.event)))
                if self._loop.is_inherited:  # the handler has forked, and this is its child
                    raise inherited_error("this consumer")
            call.outcome()

        call = LoopCall(self._run(enqueue, max_work_ms), ended=partial(jobs.put, None))
        self._loop.run_while(call, work)

    async def _run(self, handler: Callable[[Delivered], Any], max_work_ms: int) -> None:
        # With more workers, events would queue for this thread, and be handled even after a stop or a reset.
        await cast("PullingConsumer", self._consumer).run_workers(handler, max_work_ms, 1)
