"""Where the calls of a projection run: those of the store, and those of the database, which block."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

from shoal.base.clock import Clock, SystemClock
from shoal.base.futures import uninterrupted
from shoal.store.api.decisions.fold import Run
from shoal.store.api.projections.port import ProjectedStore
from shoal.store.api.projections.waits import Waits

T = TypeVar("T")


class Block(Protocol):
    """Carries out a function that blocks."""

    def __call__(self, work: Callable[[], T], /) -> Awaitable[T]: ...


async def _in_a_thread(work: Callable[[], T]) -> T:
    def run() -> T:
        try:
            return work()
        except StopIteration as error:  # A future cannot hold this error, and would never be done.
            raise RuntimeError("the projection's code has raised StopIteration") from error

    # A cancelled call waits for its transaction, so that the program can close its database afterwards.
    return await uninterrupted(asyncio.to_thread(run))


@dataclass
class Runner:
    """A store, and where its calls and the database's run. `shoal.sync` keeps the latter on the caller's thread."""

    store: ProjectedStore
    send: Run = lambda call: call
    block: Block = _in_a_thread
    clock: Clock = field(default_factory=SystemClock)

    async def transact(self, work: Callable[[], T], waits: Waits) -> T:
        """Carry out transactions, and repeat them for as long as `waits` allows."""
        waits.begin()
        while True:
            try:
                return await self.block(work)
            except Exception as error:
                if (pause_s := waits.pause_after(error)) is None:
                    raise
            await self.send(asyncio.sleep(pause_s))
