"""Subscriptions, with blocking calls."""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from inspect import iscoroutinefunction
from queue import SimpleQueue
from typing import Any, NamedTuple, Self

from shoal.store import api
from shoal.sync.loop import LoopCall, LoopThread
from shoal.types import (
    Beginning,
    Delivered,
    NackAction,
    ParkedEvent,
    ParkedPage,
    Subscription,
    SubscriptionStats,
    SubscriptionType,
)


class _Job(NamedTuple):
    """An event that the caller's thread has to handle. `failure` receives what the handler raised, or None."""

    event: Delivered
    failure: Future[Exception | None]

    def do(self, handler: Callable[[Delivered], None]) -> None:
        """Call the handler, unless the result is no longer needed."""
        if not self.failure.set_running_or_notify_cancel():
            return
        try:
            handler(self.event)
        except Exception as error:  # noqa: BLE001 - any error means that the event has failed
            self.failure.set_result(error)
        else:
            self.failure.set_result(None)


class Consumer(Iterator[Delivered]):
    """`shoal.store.api.Consumer` with blocking calls. Use it with `with`, and iterate over it in one thread only."""

    def __init__(self, loop: LoopThread, consumer: api.Consumer) -> None:
        self._loop = loop
        self._consumer = consumer

    def __enter__(self) -> Self:
        self._loop.call(self._consumer.__aenter__())
        return self

    def __exit__(self, *exc: object) -> None:
        self._loop.let_go(self._consumer.__aexit__(*exc))

    def __next__(self) -> Delivered:
        return self._loop.call(self._next())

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

    def run(self, handler: Callable[[Delivered], None], *, max_work_ms: int = api.MAX_WORK_MS) -> None:
        """As the asynchronous `run`, but `handler` is a plain function, called in this thread for one event at a time.

        `pool_size` therefore has no effect. Ends with an error of the store, or with an interrupt such as Ctrl-C, also
        inside `handler`. Raises TypeError if `handler` is an `async def` function.
        """
        if iscoroutinefunction(handler) or iscoroutinefunction(getattr(handler, "__call__", None)):  # noqa: B004 - is it one?
            raise TypeError(
                "the handler must be a plain function here; for an `async def` one use shoal.open or connect"
            )
        jobs: SimpleQueue[_Job | None] = SimpleQueue()

        async def hand_over(event: Delivered) -> None:
            job = _Job(event, Future())
            jobs.put(job)
            failure = await asyncio.wrap_future(job.failure)
            if failure is not None:
                raise failure

        def work() -> None:
            while (job := jobs.get()) is not None:
                job.do(handler)
            call.outcome()

        call = LoopCall(self._run(hand_over, max_work_ms), ended=partial(jobs.put, None))
        self._loop.attend(call, work)

    async def _run(self, handler: Callable[[Delivered], Any], max_work_ms: int) -> None:
        await self._consumer.run(handler, max_work_ms=max_work_ms)


class Subscriptions:
    """`shoal.store.api.Subscriptions` with blocking calls."""

    def __init__(self, loop: LoopThread, subscriptions: api.Subscriptions) -> None:
        self._call = loop.call
        self._loop = loop
        self._subscriptions = subscriptions

    def subscribe(
        self,
        type: SubscriptionType,  # noqa: A002 - its name in the contract
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        consumer: str | None = None,
        start_from: Beginning | int | None = None,
        **named: Any,
    ) -> Consumer:
        subscribe = self._subscriptions.subscribe
        made = subscribe(type, selector, name, options, consumer=consumer, start_from=start_from, **named)
        return Consumer(self._loop, made)

    def create(
        self,
        type: SubscriptionType,  # noqa: A002 - its name in the contract
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        start_from: Beginning | int | None = None,
        **named: Any,
    ) -> Subscription:
        create = self._subscriptions.create
        return self._call(create(type, selector, name, options, start_from=start_from, **named))

    def update(self, name: str, **options: Any) -> Subscription:
        return self._call(self._subscriptions.update(name, **options))

    def unsubscribe(self, *key: str) -> None:
        self._call(self._subscriptions.unsubscribe(*key))

    def get(self, *key: str) -> Subscription:
        return self._call(self._subscriptions.get(*key))

    def exists(self, *key: str) -> bool:
        return self._call(self._subscriptions.exists(*key))

    def list(self) -> builtins.list[Subscription]:
        return self._call(self._subscriptions.list())

    def pull(
        self, name: str, count: int = 100, wait_ms: int = 0, consumer: str = "default"
    ) -> builtins.list[Delivered]:
        return self._call(self._subscriptions.pull(name, count, wait_ms, consumer))

    def ack(self, stream_id: str, name: str, event_number: int) -> int:
        return self._call(self._subscriptions.ack(stream_id, name, event_number))

    def ack_leases(self, name: str, leases: Sequence[str]) -> int:
        return self._call(self._subscriptions.ack_leases(name, leases))

    def ack_through(self, name: str, position: int) -> int:
        return self._call(self._subscriptions.ack_through(name, position))

    def ack_events(self, name: str, events: Sequence[tuple[str, int]]) -> int:
        return self._call(self._subscriptions.ack_events(name, events))

    def nack(
        self,
        name: str,
        leases: Sequence[str],
        action: NackAction = "retry",
        delay_ms: int | None = None,
        reason: str = "",
    ) -> int:
        return self._call(self._subscriptions.nack(name, leases, action, delay_ms, reason))

    def extend(self, name: str, leases: Sequence[str]) -> int:
        return self._call(self._subscriptions.extend(name, leases))

    def leave(self, name: str, consumer: str) -> None:
        self._call(self._subscriptions.leave(name, consumer))

    def parked(self, name: str, after: int = 0, count: int = 100) -> builtins.list[ParkedEvent]:
        return self._call(self._subscriptions.parked(name, after, count))

    def parked_page(self, name: str, after: int = 0, count: int = 100) -> ParkedPage:
        return self._call(self._subscriptions.parked_page(name, after, count))

    def replay_parked(self, name: str, limit: int | None = None) -> int:
        return self._call(self._subscriptions.replay_parked(name, limit))

    def reset(self, name: str, to: Beginning | int) -> Subscription:
        return self._call(self._subscriptions.reset(name, to))

    def stats(self, name: str) -> SubscriptionStats:
        return self._call(self._subscriptions.stats(name))

    def all_stats(self) -> builtins.list[SubscriptionStats]:
        return self._call(self._subscriptions.all_stats())
