"""A fake node with in-memory stores, for use behind the HTTP server."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from shoal.base.clock import Clock
from shoal.errors import NotFound
from shoal.model.machine.feature_levels import LATEST_LEVEL, LevelStatus, changes_between
from shoal.node.shared_clock import SharedClock
from shoal.storage.tables.verify_store import Verification
from shoal.testing.memory_store import MemoryStore
from shoal.types import Limits


class MemoryFeatureLevel:
    """The feature level of a `MemoryNode`. A test can set the attributes `confirmed` and `waits_for` directly."""

    def __init__(self) -> None:
        self.confirmed = LATEST_LEVEL
        self.waits_for: list[str] = []

    def status(self) -> LevelStatus:
        """Return the active feature level, and the changes that upgrading to the latest level would bring."""
        changes = changes_between(self.confirmed, LATEST_LEVEL)
        return LevelStatus(self.confirmed, LATEST_LEVEL, changes, self.waits_for)

    async def confirm(self, level: int) -> None:
        """Activate feature level `level`."""
        self.confirmed = level


class MemoryNode:
    """A fake node for the HTTP server, with stores in memory."""

    waits_for_link = False

    def __init__(self, clock: Clock, limits: Limits | None = None, stores: Sequence[str] = ("main",)) -> None:
        self._clock = clock
        self.clock = SharedClock(clock, "memory")
        self._limits = limits
        self.leads = True
        self.jobs = SimpleNamespace(
            accept_fork=lambda: False,
            verified_us=None,
            days_until_full=None,
            backups=SimpleNamespace(last_us=None, made=lambda every_ms=None: None),
        )
        self.feature_level = MemoryFeatureLevel()
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.stores: dict[str, MemoryStore] = {name: MemoryStore(name, clock, limits) for name in stores}

    def store(self, name: str) -> MemoryStore:
        """Return the named store. Raises NotFound."""
        try:
            return self.stores[name]
        except KeyError:
            raise NotFound(f"there is no store {name!r}", store=name) from None

    async def await_store(self, name: str) -> None:
        """Return at once, because all stores are local."""

    async def create_store(self, name: str) -> MemoryStore:
        """Return the named store, and create it if it does not exist."""
        return self.stores.setdefault(name, MemoryStore(name, self._clock, self._limits))

    async def drop_store(self, name: str) -> None:
        """Drop a store and its events, if the store exists."""
        self.stores.pop(name, None)

    node_id = "memory"
    role = "leader"

    def info(self) -> dict[str, Any]:
        """Describe the node as a leader without peers."""
        head = max((store.head for store in self.stores.values()), default=0)
        return {
            "node_id": "memory",
            "cluster_id": "memory",
            "incarnation": 1,
            "mode": "single",
            "role": "leader",
            "term": 1,
            "commit_index": head,
            "applied_index": head,
        }

    async def findings(self, *, names: bool) -> list:
        """Return no problems, because this node has no disk."""
        return []

    async def verify(self) -> Verification:
        """Count the stores, streams and events. No problems are reported, because there is no disk to check."""
        stores = self.stores.values()
        pages = [await store.streams.list_page(count=store.limits.page_events) for store in stores]
        return Verification(
            stores=len(stores),
            streams=sum(len(page.streams) for page in pages),
            events=sum(store.head for store in stores),
        )

    async def count_lags(self) -> None:
        """Do nothing, because `stats` reports no lags."""

    def stats(self) -> dict[str, float]:
        """Return one gauge for each store."""
        return {f"head_position:{name}": store.head for name, store in self.stores.items()}
