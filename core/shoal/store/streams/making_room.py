"""Makes room on a nearly full disk, by removing events that are beyond a policy's limits but would otherwise stay.

The work goes through the stages of `Override`, and ends as soon as it has freed enough. Each stage finds the *spare*
events of every stream, and takes the oldest ones from the largest streams. The stores of one disk are treated as one.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from enum import IntEnum, auto
from functools import partial
from heapq import nlargest
from typing import Any, NamedTuple

from shoal.errors import ShoalError
from shoal.model.machine.head import Head
from shoal.model.machine.retention_policies import gives_way
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.loss_records import OVERRIDDEN, KeptBy, Overridden, record
from shoal.store.reads.retention_holds import backlogs
from shoal.store.streams.near_limits import MOST_STREAMS, NearLimits
from shoal.store.streams.removal_batch import RemovalBatch
from shoal.store.streams.retention_rounds import OF_ONE_STREAM
from shoal.store.streams.scavenging import Options, Removal
from shoal.store.streams.streams import LocalStreams
from shoal.store.streams.surplus import expired_before_us, find_surplus
from shoal.types import MAX_VERSION, RetentionPolicy, StreamInfo

_log = logging.getLogger("shoal.store")


class Override(IntEnum):
    """What a stage disregards, together with all that the earlier stages do."""

    NOTHING = auto()
    """These events would go anyway, once they are worth a write."""
    OWNERS_POLICIES = auto()
    """The built-in policies apply even to the streams for which the owner has a policy."""
    SUBSCRIPTIONS = auto()
    SNAPSHOTS = auto()


class Spare(NamedTuple):
    """The events before version `end`, which take `spare_bytes` of the stream's `size_bytes`."""

    size_bytes: int
    spare_bytes: int
    store: SpareEvents
    stream_id: str
    head: Head
    end: int
    policy: RetentionPolicy

    @property
    def key(self) -> tuple[SpareEvents, str]:
        """What tells the stream from those of all stores."""
        return self.store, self.stream_id


def shares(streams: Sequence[tuple[int, int]], wanted_bytes: int) -> list[int]:
    """Return how many bytes each stream gives, from its size and its spare bytes.

    The largest stream shrinks to the size of the next, then both shrink, and so on. Streams that are written in turn
    share the pages of the file, which become free only if those streams lose their oldest events together.
    """

    def above(level: int) -> list[int]:
        return [min(spare, max(0, size - level)) for size, spare in streams]

    levels = range(max((size for size, _ in streams), default=0) + 1)
    too_high = bisect_left(levels, x=True, key=lambda level: sum(above(level)) < wanted_bytes)
    return above(max(0, too_high - 1))


class SpareEvents:
    """Finds and removes the spare events of one store."""

    def __init__(self, context: StoreContext, streams: LocalStreams, near: NearLimits) -> None:
        self.context = context
        self._streams = streams
        self._near = near

    async def find(self, override: Override) -> AsyncIterator[Spare]:
        """Yield the spare events of each stream, once for each of its policies."""
        context = self.context
        await context.read_barrier(None)
        policies = context.memory.state.policies
        for policy in (
            each for each in policies if each.built_in or override is not Override.OWNERS_POLICIES
        ):
            before_us = expired_before_us(policy, context.steady_us())
            async for page, _ in self._near.pages(policy, before_us):
                for stream, *_ in page:
                    if override is Override.NOTHING and gives_way(policy, policies, stream.stream_id):
                        continue
                    with suppress(*OF_ONE_STREAM):
                        if (spare := await self._spare(policy, stream, before_us, override)) is not None:
                            yield spare

    async def _spare(
        self, policy: RetentionPolicy, stream: StreamInfo, before_us: int | None, override: Override
    ) -> Spare | None:
        context = self.context
        stream_id = stream.stream_id
        ignore_snapshots = override is Override.SNAPSHOTS
        found = await find_surplus(context, policy, stream, before_us, ignore_snapshots=ignore_snapshots)
        first, end, *_ = found.surplus
        if end > first and override < Override.SUBSCRIPTIONS:
            end = min([end, *(each.held for each in await backlogs(context, stream_id, first, end))])
        if end <= first:
            return None

        def measure(connection: Any) -> Spare:
            surplus = partial(context.queries.surplus, connection, stream_id, None, None, None)
            return Spare(
                surplus(MAX_VERSION).bytes, surplus(end).bytes, self, stream_id, found.head, end, policy
            )

        return await context.read_applied(measure)

    async def removal(self, spare: Spare, share_bytes: int, override: Override) -> Removal:
        """Return the removal of as many of the spare events as take `share_bytes`."""
        context = self.context

        def end_of_share(connection: Any) -> int:
            surplus = partial(context.queries.surplus, connection, spare.stream_id, None, None)
            return surplus(max(0, surplus(None, MAX_VERSION).bytes - share_bytes)).end

        end = min(spare.end, await context.read_applied(end_of_share))
        how = Options(ignore_holds=override >= Override.SUBSCRIPTIONS, policy=spare.policy)
        return self._streams.removal(spare.stream_id, spare.head, end, how)


class RoomMaker:
    """One attempt to free `lack_bytes` on a disk, and `extra_bytes` too if that needs no further stage."""

    def __init__(self, stores: Sequence[SpareEvents], lack_bytes: int, extra_bytes: int) -> None:
        self._stores = stores
        self._wanted_bytes = lack_bytes + extra_bytes
        self._extra_bytes = extra_bytes
        self._failed: set[tuple[SpareEvents, str]] = set()
        """The streams that could not be shortened, as for lack of their archive."""
        self._defect: Exception | None = None
        """The first unexpected error of a stream, which is raised once other streams have stood in."""

    async def run(self) -> bool:
        """Return whether enough has gone."""
        for override in Override:
            is_worth_a_look = True
            while self._wanted_bytes > self._extra_bytes and is_worth_a_look:
                failed = len(self._failed)
                spares = await self._largest(override)
                await self._take(spares, override)
                # Other streams must stand in for those that have failed, or that the list had no place for.
                is_worth_a_look = len(self._failed) > failed or len(spares) == MOST_STREAMS
        if self._defect is not None:
            raise self._defect
        return self._wanted_bytes <= self._extra_bytes

    async def _largest(self, override: Override) -> list[Spare]:
        """Return the spare events of the largest streams, the largest first."""
        found: dict[tuple[SpareEvents, str], Spare] = {}

        def largest() -> list[Spare]:
            return nlargest(MOST_STREAMS, found.values(), key=lambda each: each.size_bytes)

        for store in self._stores:
            async for spare in store.find(override):
                if spare.key not in self._failed and spare.end >= found.get(spare.key, spare).end:
                    found[spare.key] = spare
                if len(found) > 2 * MOST_STREAMS:
                    found = {each.key: each for each in largest()}
        return largest()

    async def _take(self, spares: Sequence[Spare], override: Override) -> None:
        amounts = shares([(each.size_bytes, each.spare_bytes) for each in spares], self._wanted_bytes)
        for store in self._stores:
            asked = zip(spares, amounts, strict=True)
            waiting = deque((spare, amount) for spare, amount in asked if amount and spare.store is store)
            while waiting and self._wanted_bytes > 0:
                await self._take_batch(store, waiting, override)

    async def _take_batch(
        self, store: SpareEvents, waiting: deque[tuple[Spare, int]], override: Override
    ) -> None:
        context = store.context
        batch = await RemovalBatch.begin(context)
        taken: dict[str, Spare] = {}
        removals: dict[str, Removal] = {}
        expected_bytes = 0
        # Each share is rounded up to whole events, so the last streams may not be needed.
        while waiting and not batch.is_full and expected_bytes < self._wanted_bytes:
            spare, share_bytes = waiting.popleft()
            taken[spare.stream_id] = spare
            try:
                removal = removals[spare.stream_id] = await store.removal(spare, share_bytes, override)
                expected_bytes += (await batch.add(removal)).bytes
            except ShoalError as error:
                if not isinstance(error, OF_ONE_STREAM):
                    raise
            except Exception as error:  # noqa: BLE001 - `run` raises it
                self._defect = self._defect or error
        results, errors = await batch.finish()
        records: dict[str, Overridden] = {}
        for done in (each for each in results if each.events):
            self._wanted_bytes -= done.bytes
            # A removal records the losses of subscriptions and outputs itself.
            is_kept: dict[KeptBy, bool] = {
                "policies": gives_way(
                    taken.pop(done.stream_id).policy, context.memory.state.policies, done.stream_id
                ),
                "projections": removals[done.stream_id].passes_projection,
                "snapshots": override is Override.SNAPSHOTS and removals[done.stream_id].passes_snapshot,
            }
            for kept_by in (name for name, applies in is_kept.items() if applies):
                records.setdefault(kept_by, Overridden(kept_by, 0, done.stream_id)).events += done.events
        for each in records.values():
            _log.warning("store %s: %s", context.name, each)
            await record(context, OVERRIDDEN, each)
        self._failed.update(each.key for each in taken.values())
        for failure in errors.values():
            if not isinstance(failure, OF_ONE_STREAM):
                raise failure
