"""Subscriptions, with blocking calls. `make sync` generates this file from `shoal.store.api`."""

from __future__ import annotations

import builtins
from collections.abc import Mapping, Sequence
from typing import Any

from shoal.store import api
from shoal.sync.consumer import Consumer
from shoal.sync.link import Runner
from shoal.types import (
    DEFAULT_COUNT,
    Beginning,
    Delivered,
    FailingEvent,
    NackAction,
    ParkedEvent,
    ParkedPage,
    Subscription,
    SubscriptionStats,
    SubscriptionType,
)


@api.documented_by(api.Subscriptions)
class Subscriptions:
    """`shoal.store.api.Subscriptions` with blocking calls."""

    def __init__(self, loop: Runner, subscriptions: api.Subscriptions) -> None:
        self._loop = loop
        self._subscriptions = subscriptions

    def subscribe(
        self,
        type: SubscriptionType,
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        consumer: str | None = None,
        start_from: Beginning | int | None = None,
        any_selector: bool = False,
        **named: Any,
    ) -> Consumer:
        return Consumer(
            self._loop,
            self._subscriptions.subscribe(
                type,
                selector,
                name,
                options,
                consumer=consumer,
                start_from=start_from,
                any_selector=any_selector,
                **named,
            ),
        )

    def create(
        self,
        type: SubscriptionType,
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        start_from: Beginning | int | None = None,
        any_selector: bool = False,
        **named: Any,
    ) -> Subscription:
        return self._loop.call(
            self._subscriptions.create(
                type, selector, name, options, start_from=start_from, any_selector=any_selector, **named
            )
        )

    def update(self, name: str, **options: Any) -> Subscription:
        return self._loop.call(self._subscriptions.update(name, **options))

    def unsubscribe(self, *key: str) -> None:
        self._loop.call(self._subscriptions.unsubscribe(*key))

    def get(self, *key: str) -> Subscription:
        return self._loop.call(self._subscriptions.get(*key))

    def exists(self, *key: str) -> bool:
        return self._loop.call(self._subscriptions.exists(*key))

    def list(self) -> builtins.list[Subscription]:
        return self._loop.call(self._subscriptions.list())

    def pull(
        self,
        name: str,
        count: int = 100,
        wait_ms: int = 0,
        consumer: str = "default",
        *,
        busy_streams: Sequence[str] = (),
    ) -> builtins.list[Delivered]:
        return self._loop.call(
            self._subscriptions.pull(name, count, wait_ms, consumer, busy_streams=busy_streams)
        )

    def ack(self, stream_id: str, name: str, event_number: int) -> int:
        return self._loop.call(self._subscriptions.ack(stream_id, name, event_number))

    def ack_leases(self, name: str, leases: Sequence[str]) -> int:
        return self._loop.call(self._subscriptions.ack_leases(name, leases))

    def ack_through(self, name: str, position: int) -> int:
        return self._loop.call(self._subscriptions.ack_through(name, position))

    def ack_events(self, name: str, events: Sequence[tuple[str, int]]) -> int:
        return self._loop.call(self._subscriptions.ack_events(name, events))

    def nack(
        self,
        name: str,
        leases: Sequence[str],
        action: NackAction = "retry",
        delay_ms: int | None = None,
        reason: str = "",
    ) -> int:
        return self._loop.call(self._subscriptions.nack(name, leases, action, delay_ms, reason))

    def extend(self, name: str, leases: Sequence[str]) -> int:
        return self._loop.call(self._subscriptions.extend(name, leases))

    def leave(self, name: str, consumer: str) -> None:
        self._loop.call(self._subscriptions.leave(name, consumer))

    def reset(self, name: str, to: Beginning | int) -> Subscription:
        return self._loop.call(self._subscriptions.reset(name, to))

    def wait_for(
        self, name: str, position: int, timeout_ms: int = 30000, *, stream_id: str | None = None
    ) -> None:
        self._loop.call(self._subscriptions.wait_for(name, position, timeout_ms, stream_id=stream_id))

    def stats(self, name: str) -> SubscriptionStats:
        return self._loop.call(self._subscriptions.stats(name))

    def all_stats(self) -> builtins.list[SubscriptionStats]:
        return self._loop.call(self._subscriptions.all_stats())

    def parked(
        self, name: str, after: int = 0, count: int | None = DEFAULT_COUNT
    ) -> builtins.list[ParkedEvent]:
        return self._loop.call(self._subscriptions.parked(name, after, count))

    def parked_page(self, name: str, after: int = 0, count: int = 100) -> ParkedPage:
        return self._loop.call(self._subscriptions.parked_page(name, after, count))

    def replay_parked(self, name: str, limit: int | None = None, *, position: int | None = None) -> int:
        return self._loop.call(self._subscriptions.replay_parked(name, limit, position=position))

    def skip_parked(self, name: str, *, position: int | None = None) -> int:
        return self._loop.call(self._subscriptions.skip_parked(name, position=position))

    def failing(self, name: str, after: int = 0, count: int = 100) -> builtins.list[FailingEvent]:
        return self._loop.call(self._subscriptions.failing(name, after, count))
