"""Runs the background tasks of all stores while this node is the leader. Idle if there are none."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Generic, Protocol, TypeVar

from shoal.base.clock import Clock
from shoal.errors import NoLeader, NotFound, Unavailable
from shoal.model.time.outages import Outage
from shoal.store.local import LocalStore


class LeaderNode(Protocol):
    """The parts of a node that `LeaderRunner` needs."""

    @property
    def leads(self) -> bool: ...
    @property
    def clock(self) -> Clock: ...
    @property
    def stores(self) -> Mapping[str, LocalStore]: ...
    def store(self, name: str) -> LocalStore:
        """The store with this name. Raises NotFound."""


class Outages(Protocol):
    """The periods in which no leader worked. See shoal.model.time.outages."""

    def grace_left_ms(self, silent_ms: int, limit_ms: int) -> int | None:
        """Return how much longer an outage excuses a silence of this length and limit, or None if none fell into it."""

    def untold(self) -> list[tuple[Outage, str]]:
        """Return the outages of which the owner is to be told now, with their reports."""

    def may_be_untold(self) -> bool:
        """Return whether `untold` has something, or may have once the clock is set."""

    def mark_told(self, outage: Outage) -> None: ...


class StoreTasks(Protocol):
    """The tasks that the leader runs for one store during one term."""

    @property
    def current(self) -> bool:
        """Whether the store still exists, and this node's term as leader has not ended."""

    async def start(self) -> None:
        """Load the definitions, and start their tasks. Raises Unavailable."""

    async def close(self) -> None:
        """Stop the tasks."""


T = TypeVar("T", bound=StoreTasks)


class LeaderRunner(Generic[T]):
    """Runs each store's background tasks, such as its alarms, while this node is the leader.

    `create` builds the tasks of one store. It receives the store, and a function to call if a task fails. Start `run`
    as a task, and restart it if it fails. Call `wake` whenever the leader may have changed.
    """

    def __init__(
        self, node: LeaderNode, create: Callable[[LocalStore, Callable[[BaseException], None]], T]
    ) -> None:
        self._node = node
        self._create = create
        self._stores: dict[str, T] = {}
        self._loading = asyncio.Lock()
        self._woken = asyncio.Event()
        self._failures: list[BaseException] = []

    def wake(self) -> None:
        """Wake `run`, so that it checks whether this node is the leader."""
        self._woken.set()

    def running(self) -> list[T]:
        """The running tasks, as one object per loaded store. The list is empty on a follower."""
        return [tasks for tasks in self._stores.values() if tasks.current]

    async def of(self, store_name: str) -> T:
        """Return the tasks that the leader runs for a store, loading them if necessary.

        Raises NotFound, Unavailable.
        """
        async with self._loading:
            await self._close_outdated()
            if not self._node.leads:
                raise NoLeader("this node is no longer the leader: try again")
            return await self._load(store_name)

    async def run(self) -> None:
        """Run until cancelled, or until a task raises an error. Calling `run` again reloads all definitions."""
        try:
            while not self._failures:
                self._woken.clear()
                async with self._loading:
                    await self._close_outdated()
                    for name, store in list(self._node.stores.items()):
                        try:
                            if self._leads(name, store):
                                await self._load(name)
                        except (NotFound, Unavailable):
                            # A load that was overtaken by a drop or by another leader is no longer needed.
                            if self._leads(name, store):
                                raise
                await self._woken.wait()
            raise self._failures.pop(0)
        finally:
            await self.close()

    async def close(self) -> None:
        """Stop the tasks of all stores."""
        while self._stores:
            await self._stores.popitem()[1].close()

    def _leads(self, store_name: str, store: LocalStore) -> bool:
        return self._node.leads and self._node.stores.get(store_name) is store

    async def _load(self, store_name: str) -> T:
        if store_name not in self._stores:
            tasks = self._create(self._node.store(store_name), self._failed)
            await tasks.start()
            self._stores[store_name] = tasks
        return self._stores[store_name]

    async def _close_outdated(self) -> None:
        outdated = [name for name, tasks in self._stores.items() if not tasks.current]
        await asyncio.gather(*(self._stores.pop(name).close() for name in outdated))

    def _failed(self, error: BaseException) -> None:
        self._failures.append(error)
        self.wake()
