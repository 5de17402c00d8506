"""The real store without files or threads, for tests. It gives all of its guarantees except durability."""

# This module connects the parts of a real store to the fakes in `memory_backend`. The `Sequencer` turns commands into
# log entries and decides them, and the `StoreContext` gives every part of the store its log, database and timers.
#
# Those timers run on a `ClockLoop`, which keeps them apart from any event loop. So a test can append in one
# `asyncio.run`, advance its clock by a day, and read in another. `ClockLoop.follow` then moves the callbacks to the new
# event loop, and `ClockLoop.catch_up` runs the timers that have become due.

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from secrets import token_hex
from typing import Any, Final, TypeVar, cast

from shoal.base.clock import Clock, WallReading
from shoal.base.ids import EventIds
from shoal.model.machine.machine import StoreState
from shoal.model.time.event_time import EventTime, Times
from shoal.model.time.steady_time import STEADY_MS, Observed, SteadyTime
from shoal.storage.queries import queries
from shoal.storage.tables.oversized import storable
from shoal.store.common.archives import Archives
from shoal.store.common.ports import Consensus
from shoal.store.local import LocalStore
from shoal.store.pipeline.context import StoreContext
from shoal.store.pipeline.forwarding import Forwarding
from shoal.store.pipeline.sequencer import LANE_LIMIT, Sequencer
from shoal.store.retention import INTERVAL_S, LocalRetention
from shoal.store.state.memory import StoreMemory
from shoal.testing.clock_loop import ClockLoop
from shoal.testing.memory_backend import InstantLog, MemoryDatabase, NoArchives, NoSummaries
from shoal.types import Consistency, Limits

T = TypeVar("T")
_NEVER_MS: Final = 10**15
"""The store's timeout. A command must not fail because a test advances the clock while the command is queued."""


class MemoryStore(LocalStore):
    """A `shoal.store.api.Store` in memory, whose timestamps, ack timeouts, retries and retention follow `clock`.

    It needs no `close`. Several event loops and threads may use it, one after the other.
    """

    def __init__(self, name: str, clock: Clock, limits: Limits | None = None) -> None:
        context = _Context(name, clock, limits or Limits())
        super().__init__(context, NoSummaries())
        context.enforce_on_reads(self.retention)

    @property
    def history(self) -> str:
        """The id of this store's event log, which no other store has. A test can change it to simulate a restore."""
        return self._context.history()

    @history.setter
    def history(self, history: str) -> None:
        self._context.history = lambda: history


class _GivenTime(EventTime):
    """Stamps events with the time that the test has chosen, even if a board would not believe that time."""

    def stamp(self, reading: WallReading, monotonic_ms: int, last_us: int) -> Times:
        self._note(reading.epoch_us, monotonic_ms, last_us, is_synchronised=reading.quality == "ntp")
        return Times(reading.epoch_us, reading.epoch_us)


def _sequencer(
    name: str, clock: Clock, log: InstantLog, database: MemoryDatabase, loop: ClockLoop
) -> Sequencer:
    """Return a sequencer that has one empty store."""

    def failed(error: BaseException) -> None:
        raise error

    sequencer = Sequencer(
        consensus=cast("Consensus", log),
        applier=database,
        fetcher=database,
        clock=clock,
        event_time=_GivenTime(),
        # This store always leads, so it never forwards a command.
        forwarding=Forwarding(log.leader, 0, lambda _node_id, _message: False),
        failed=failed,
        loop=loop,
    )
    # The zeros are the index of the last log entry and the time of the last event, of which there are none yet.
    sequencer.decider.begin_after(0, log.term, log.configuration.feature_level, 0)
    sequencer.decider.stores[name] = StoreMemory(StoreState(), greatest_uuid=b"")
    database.committed = lambda index, position: sequencer.committed(index, {name: position})
    return sequencer


class _Context(StoreContext):
    """Follows its caller to another event loop, and does the work that is due by the clock before each read."""

    def __init__(self, name: str, clock: Clock, limits: Limits) -> None:
        # Tests often share a database. Its projections must not take the store of one test for that of another.
        history = token_hex(8)
        log = InstantLog()
        database = MemoryDatabase()
        loop = ClockLoop(clock)
        self._clock_loop = loop
        # A new board removes nothing by age for a day. This one has been running for that long.
        steady = SteadyTime(Observed(clock.wall().epoch_us, STEADY_MS))
        super().__init__(
            name,
            sequencer=_sequencer(name, clock, log, database, loop),
            reader=database,
            queries=queries,
            ids=EventIds(now_ms=lambda: clock.wall().epoch_us // 1_000),
            limits=storable(limits),
            timeout_ms=_NEVER_MS,
            writer_partitions=1,
            queue_limit=LANE_LIMIT,
            now_ms=clock.monotonic_ms,
            leadership=log,
            parked=database.parked_counts,
            history=lambda: history,
            archives=cast("Archives", NoArchives()),
            clock_state=lambda: steady.observe(clock.wall(), clock.monotonic_ms()),
        )
        # This gives `steady` its first reading of the clocks, before the test can advance them.
        self.clock_state()
        # `moved` is called whenever another event loop begins to use the store.
        loop.moved = self._renew_event

    def enforce_on_reads(self, retention: LocalRetention) -> None:
        """Let reads enforce the policies when that is due.

        A background task would race with the test, and could be left behind when the event loop ends.
        """
        retention.stop_timer()
        self._retention = retention
        self._enforced_s = self.loop.time()

    def _renew_event(self) -> None:
        """Replace the `asyncio.Event` that wakes tails, because it is bound to the first event loop that used it."""
        before, self._moved = self._moved, asyncio.Event()
        with suppress(RuntimeError):  # That event loop was closed while a task was waiting.
            before.set()

    @property
    def memory(self) -> StoreMemory:
        # The store's calls reach its state through this property, so a new event loop is noticed here.
        self._clock_loop.follow()
        return super().memory

    async def read_applied(self, query: Callable[..., T], *arguments: Any) -> T:
        self._clock_loop.catch_up()
        return await super().read_applied(query, *arguments)

    async def compute(self, work: Callable[..., T], *arguments: Any) -> T:
        return work(*arguments)

    async def read_barrier(self, consistency: Consistency | None) -> None:
        await self._catch_up()
        await super().read_barrier(consistency)

    async def read_consistently(
        self, consistency: Consistency | None, read: Callable[[], Awaitable[T]], *, in_memory: bool = False
    ) -> T:
        await self._catch_up()
        return await super().read_consistently(consistency, read, in_memory=in_memory)

    async def _catch_up(self) -> None:
        self._clock_loop.catch_up()
        if (now_s := self.loop.time()) - self._enforced_s >= INTERVAL_S:
            self._enforced_s = now_s
            await self._retention.enforce()

    def inherited(self) -> None:
        """Keep working in a forked child, which has its own copy of the store."""
