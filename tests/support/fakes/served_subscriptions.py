"""A fake subscriptions API that records its calls and returns scripted results, behind a real HTTP server."""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple, cast

import aiohttp
import msgspec

from shoal.base.findings import Finding
from shoal.errors import NotFound, ShoalError
from shoal.http import Connections, Service
from shoal.model.response_json import Processed
from shoal.security.tokens import TokenFile
from shoal.server.features import FEATURES
from shoal.store.api import SubscriptionCheck
from shoal.store.subscriptions.subscriptions import LocalSubscriptions
from shoal.testing.clock import FakeClock
from shoal.types import (
    Delivered,
    FailingEvent,
    ParkedEvent,
    ParkedPage,
    Subscription,
    SubscriptionOptions,
    SubscriptionStats,
)
from tests.support.fakes.memory_node import MemoryNode
from tests.support.fixtures.http_node import HttpNode, configured

STATS = SubscriptionStats("s", 3, 9, 6, 2, 1, 4, 17, 5, ["default"], 3)
_HEAD: tuple[Any, ...] = (b"\x01" * 16, "t", 1_700_000_000_000_000)


def stored(name: str = "s", kind: Any = "stream", selector: Any = "orders") -> Subscription:
    """A subscription as a store returns it."""
    options = SubscriptionOptions(max_in_flight=7)
    return Subscription(name, kind, selector, "beginning", options, 3, 1_700_000_000_000_001)


def delivered(position: int, data: bytes = b"1", stream: str = "orders") -> Delivered:
    """A leased event at a position."""
    return Delivered(stream, position - 1, position, *_HEAD, data, lease=f"lease-{position}", attempt=2)


def set_aside(position: int) -> ParkedEvent:
    """A parked event at a position."""
    return ParkedEvent(
        "orders", position - 1, position, *_HEAD, b"1", reason="bad", attempts=3, replaying=True
    )


class _FakeProgress:
    async def findings(self, _may_see: object) -> list[Finding]:
        return []


class ScriptedSubscriptions:
    """A fake subscriptions API that delivers whatever a test puts into `events` and `batches`.

    Calls are recorded in `calls`. If `fail` is set to an error, each recorded call raises it.
    """

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.stored: dict[str, Subscription] = {}
        self.fail: ShoalError | None = None
        self.events: list[Delivered] = []
        self.stubborn = False
        """If true, a cancelled pull still returns events."""
        self.pulling = asyncio.Event()
        self.cancelled = asyncio.Event()
        self.batches: asyncio.Queue[list[Delivered] | ShoalError] = asyncio.Queue()
        self.lost = asyncio.Event()
        self.progress = _FakeProgress()

    def _record(self, *call: Any) -> None:
        self.calls.append(call)
        if self.fail is not None:
            raise self.fail

    async def get(self, name: str) -> Subscription:
        if name not in self.stored:
            raise NotFound(f"subscription {name!r} does not exist", subscription=name)
        return self.stored[name]

    async def list(self) -> list[Subscription]:
        return list(self.stored.values())

    async def create_or_find(
        self, name: str, fields: Mapping[str, Any], _as_of: int | None, **_: Any
    ) -> tuple[Subscription, bool]:
        self._record("create_or_find", name, dict(fields))
        new = name not in self.stored
        return self.stored.setdefault(name, stored(name, fields["type"], fields.get("selector"))), new

    async def _run_check(self, name: str, check: SubscriptionCheck | None) -> None:
        if check is not None:
            check(await self.get(name))

    async def change(
        self, name: str, fields: Mapping[str, Any], check: SubscriptionCheck | None = None
    ) -> Subscription:
        await self._run_check(name, check)
        self._record("change", name, dict(fields))
        return await self.get(name)

    async def unsubscribe(self, *key: str, check: SubscriptionCheck | None = None, **_: Any) -> None:
        await self._run_check(key[-1], check)
        self._record("unsubscribe", *key)

    async def pull(
        self, name: str, count: int, wait_ms: int, consumer: str, _key: str = "", **_: Any
    ) -> list[Delivered]:
        self._record("pull", name, count, wait_ms, consumer)
        if self.events or not wait_ms:
            return self.events
        self.pulling.set()
        try:
            await asyncio.sleep(wait_ms / 1000)
        except asyncio.CancelledError:
            self.cancelled.set()
            if self.stubborn:
                return [delivered(1), delivered(2)]
            raise
        return []

    async def push(
        self, name: str, consumer: str, prefetch: int | None, check: SubscriptionCheck | None
    ) -> AsyncGenerator[Any, None]:
        await self._run_check(name, check)
        self._record("push", name, consumer, prefetch)
        try:
            while True:
                batch = await self.batches.get()
                if isinstance(batch, ShoalError):
                    raise batch
                yield batch
        finally:
            self.lost.set()

    async def ack_leases(self, name: str, leases: Sequence[str]) -> int:
        self._record("ack_leases", name, leases)
        return 4

    async def ack_through(self, name: str, position: int) -> int:
        self._record("ack_through", name, position)
        return 5

    async def ack_events(self, name: str, events: Sequence[tuple[str, int]]) -> int:
        self._record("ack_events", name, events)
        return 6

    async def nack(
        self, name: str, leases: Sequence[str], action: str, delay_ms: int | None, reason: str
    ) -> int:
        self._record("nack", name, leases, action, delay_ms, reason)
        return 7

    async def extend(self, name: str, leases: Sequence[str]) -> int:
        self._record("extend", name, leases)
        return 8

    async def keep_alive(self, name: str, consumer: str, wait_ms: int, *_more: Any) -> str | None:
        self._record("attend", name, consumer, wait_ms)
        return "other"

    async def release_leases(self, name: str, leases: Sequence[str]) -> None:
        self._record("release_leases", name, leases)

    async def leave(self, name: str, consumer: str) -> None:
        self._record("leave", name, consumer)

    async def parked_page(self, name: str, after: int, count: int) -> ParkedPage:
        self._record("parked_page", name, after, count)
        return ParkedPage([set_aside(8)], 8)

    async def failing(self, name: str, after: int, count: int) -> builtins.list[FailingEvent]:
        self._record("failing", name, after, count)
        return [FailingEvent(8, "pub-1", 0, 2, "bad"), FailingEvent(9, "secret", 0, 2, None)]

    async def replay_parked(
        self, name: str, limit: int | None, check: SubscriptionCheck | None = None, *, position: int | None
    ) -> int:
        await self._run_check(name, check)
        self._record("replay_parked", name, limit, position)
        return 2

    async def skip_parked(self, name: str, *, position: int | None, check: SubscriptionCheck | None) -> int:
        await self._run_check(name, check)
        self._record("skip_parked", name, position)
        return 1

    async def restart(
        self, name: str, to: str | int, check: SubscriptionCheck | None
    ) -> tuple[Subscription, bool]:
        await self._run_check(name, check)
        self._record("reset", name, to)
        return await self.get(name), False

    async def processed(
        self,
        name: str,
        position: int,
        wait_ms: int,
        check: SubscriptionCheck | None,
        *,
        stream_id: str | None,
    ) -> Processed:
        await self._run_check(name, check)
        self._record("processed", name, position, wait_ms, stream_id)
        return Processed(processed=True)

    async def stats(self, name: str) -> SubscriptionStats:
        self._record("stats", name)
        return STATS

    async def all_stats(self) -> builtins.list[SubscriptionStats]:
        return [msgspec.structs.replace(STATS, name=name) for name in self.stored]


class Served(NamedTuple):
    """An HTTP node for tests, together with its fake subscriptions and its `Service`."""

    http: HttpNode
    subscriptions: ScriptedSubscriptions
    service: Service


@asynccontextmanager
async def subscription_node(data_dir: Path, values: Mapping[str, Any] | None = None) -> AsyncIterator[Served]:
    """A node whose store `main` has scripted subscriptions, including one named `s`."""
    node, scripted = MemoryNode(FakeClock()), ScriptedSubscriptions()
    scripted.stored["s"] = stored()
    node.store("main").subscriptions = cast("LocalSubscriptions", scripted)
    service = Service(
        node, configured(data_dir, values), TokenFile(data_dir), now_ms=lambda: 0, features=FEATURES
    )
    connections = Connections(service.handle, limit=9, header_timeout_s=9)
    server = await asyncio.get_running_loop().create_server(connections, "127.0.0.1", 0)
    async with aiohttp.ClientSession() as session:
        url = "http://127.0.0.1:%d" % server.sockets[0].getsockname()[1]
        yield Served(HttpNode(url, session), scripted, service)
    server.close()
    await connections.shutdown()
