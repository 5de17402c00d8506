"""Where the calls of a projection run: those of the store, and those of the database, which block."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from shoal.base.clock import Clock, SystemClock
from shoal.base.futures import uninterrupted
from shoal.store.api.decisions.fold import Run
from shoal.store.api.projections.tables import is_locked

if TYPE_CHECKING:
    from shoal.store.api.store import Store

T = TypeVar("T")

LOCKED_MS: Final = 30_000
"""For how long a locked database is tried again before that counts as a failure."""
_LOCKED_PAUSE_S: Final = 0.05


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

    store: Store
    send: Run = lambda call: call
    block: Block = _in_a_thread
    clock: Clock = field(default_factory=SystemClock)

    async def transact(self, work: Callable[[], T], deadline_ms: int) -> T:
        """Carry out a transaction, and repeat it while another connection has SQLite's lock."""
        # A driver's own wait for the lock is short, and sees neither a signal nor a deadline.
        deadline_ms = min(deadline_ms, self.clock.monotonic_ms() + LOCKED_MS)
        while True:
            try:
                return await self.block(work)
            except Exception as error:
                if not is_locked(error) or self.clock.monotonic_ms() >= deadline_ms:
                    raise
            await self.send(asyncio.sleep(_LOCKED_PAUSE_S))
