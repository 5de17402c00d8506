"""Runs the alarms of all stores while this node is the leader. If there are no alarms, no timer runs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

from shoal.alarms.store_alarms import StoreAlarms
from shoal.base.clock import Clock
from shoal.errors import NoLeader
from shoal.store.local import LocalStore

if TYPE_CHECKING:
    from shoal.alarms.probes import Members


class AlarmNode(Protocol):
    """The interface of a node that the alarms use."""

    @property
    def leads(self) -> bool: ...
    @property
    def clock(self) -> Clock: ...
    @property
    def stores(self) -> Mapping[str, LocalStore]: ...
    def store(self, name: str) -> LocalStore:
        """The store with this name. Raises NotFound."""


class AlarmRunner:
    """Runs the alarms of all stores on the leader.

    Start `run` as a task, and restart it if it fails. Call `wake` whenever the leader may have changed.
    """

    def __init__(self, node: AlarmNode, members: Members) -> None:
        self._node = node
        self._members = members
        self._stores: dict[str, StoreAlarms] = {}
        self._loading = asyncio.Lock()
        self._woken = asyncio.Event()
        self._failures: list[BaseException] = []

    def wake(self) -> None:
        """Wake `run`, so that it checks whether this node is the leader."""
        self._woken.set()

    async def of(self, store_name: str) -> StoreAlarms:
        """The alarms of a store. Raises NotFound, Unavailable."""
        async with self._loading:
            await self._close_outdated()
            if not self._node.leads:
                raise NoLeader("this node is no longer the leader: try again")
            return await self._load(store_name)

    async def run(self) -> None:
        """Run until cancelled, or until an alarm's task raises an error. Calling `run` again reloads all alarms."""
        try:
            while not self._failures:
                self._woken.clear()
                async with self._loading:
                    await self._close_outdated()
                    for name in list(self._node.stores):
                        if self._node.leads and name in self._node.stores:
                            await self._load(name)
                await self._woken.wait()
            raise self._failures.pop(0)
        finally:
            await self.close()

    async def close(self) -> None:
        """Stop the alarms of all stores."""
        while self._stores:
            await self._stores.popitem()[1].close()

    async def _load(self, store_name: str) -> StoreAlarms:
        if store_name not in self._stores:
            alarms = StoreAlarms(self._node.store(store_name), self._members, self._node.clock, self._failed)
            await alarms.start()
            self._stores[store_name] = alarms
        return self._stores[store_name]

    async def _close_outdated(self) -> None:
        outdated = [name for name, alarms in self._stores.items() if not alarms.current]
        await asyncio.gather(*(self._stores.pop(name).close() for name in outdated))

    def _failed(self, error: BaseException) -> None:
        self._failures.append(error)
        self.wake()
