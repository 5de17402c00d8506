"""Scripted subscriptions that record their calls, for testing consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from shoal.store.consumer.consumer import PullingConsumer
from shoal.types import Delivered, Subscription, SubscriptionOptions


def delivered(number: int, stream_id: str = "s", attempt: int = 1) -> Delivered:
    return Delivered(
        stream_id, number, number, f"id-{number}", "e", 0, b"1", lease=f"l{number}", attempt=attempt
    )


def batch(*numbers: int, **given: Any) -> list[Delivered]:
    return [delivered(number, **given) for number in numbers]


class ScriptedSubscriptions:
    """A fake whose pulls return `batches` one by one, and then wait indefinitely.

    If a scripted response is an exception, the call raises it.
    """

    def __init__(self, *batches: Sequence[Delivered] | Exception, **options: Any) -> None:
        self.batches = list(batches)
        self.options = SubscriptionOptions(**options)
        self.ack_responses: list[Exception | None] = []
        self.nack_responses: list[Exception | None] = []
        self.extend_responses: list[Exception | None] = []
        self.leave_responses: list[Exception | None] = []
        self.calls: list[tuple[Any, ...]] = []
        self.now_ms = 1_000
        self.more = asyncio.Event()
        self.endured: list[Any] = []

    def consumer(self, *, enduring: bool = False) -> PullingConsumer:
        endure = self.endure if enduring else None
        return PullingConsumer(
            self, self.create, "sub", "me", store_id="main", now_ms=lambda: self.now_ms, on_attempt=endure
        )

    async def endure(self, error: Exception | None) -> None:
        self.endured.append(error)

    def subscribe(self, *args: Any, **given: Any) -> PullingConsumer:
        """Return the default consumer, whatever the arguments are."""
        return self.consumer()

    def asked(self, call: str) -> list[Any]:
        """The arguments of all calls of that name."""
        return [given[0] if len(given) == 1 else given for name, *given in self.calls if name == call]

    async def create(self) -> Subscription:
        self.calls.append(("create",))
        return Subscription("sub", "all", None, "beginning", self.options, 0, 0)

    async def pull(
        self, name: str, count: int, wait_ms: int, consumer: str, busy_streams: Sequence[str] = ()
    ) -> Sequence[Delivered]:
        assert (name, wait_ms, consumer) == ("sub", 0 if busy_streams else 10_000, "me")
        if busy_streams and not self.batches:
            return []
        self.calls.append(("pull", count))
        while not self.batches:
            self.more.clear()
            await self.more.wait()
        return self._next(self.batches)

    def give(self, events: Sequence[Delivered]) -> None:
        """Complete the waiting pull with these events."""
        self.batches.append(events)
        self.more.set()

    async def ack_leases(self, name: str, leases: Sequence[str]) -> int:
        self.calls.append(("ack", list(leases)))
        self._next(self.ack_responses)
        return 0

    async def nack(
        self, name: str, leases: Sequence[str], action: str, delay_ms: int | None, reason: str
    ) -> int:
        self.calls.append(("nack", list(leases), action, delay_ms, reason))
        self._next(self.nack_responses)
        return 0

    async def extend(self, name: str, leases: Sequence[str]) -> int:
        self.calls.append(("extend", list(leases)))
        self._next(self.extend_responses)
        return 0

    async def leave(self, name: str, consumer: str) -> None:
        self.calls.append(("leave", consumer))
        self._next(self.leave_responses)

    def _next(self, script: list[Any]) -> Any:
        result = script.pop(0) if script else None
        if isinstance(result, Exception):
            raise result
        return result
