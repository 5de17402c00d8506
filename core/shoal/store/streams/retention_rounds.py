"""Removes what the retention policies have made due.

In a *round*, each policy makes a *pass* over its streams. The passes take turns, so that one with much to do does not
hold up the others. A turn ends with a page of the search, or with a batch of removals.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, NamedTuple

from shoal.errors import DatabaseCorrupt, DiskFull, ShoalError, StreamNotFound, StreamTombstoned
from shoal.model.machine.outdated import Outdated
from shoal.model.machine.retention_policies import archives_of, gives_way
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.store.common.archives import ArchiveUnavailable, StreamNotArchived
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.retention_holds import last_selected
from shoal.store.reads.stream_reads import read_page
from shoal.store.streams.near_limits import MOST_STREAMS, NearLimits
from shoal.store.streams.removal_batch import RemovalBatch
from shoal.store.streams.scavenging import Options, Removal
from shoal.store.streams.streams import LocalStreams
from shoal.store.streams.surplus import MIN_EVENTS, due_at, expired_before_us, find_surplus, nearly_due_at
from shoal.types import RetentionPolicy, StreamInfo

HELD_S: Final = 600.0
"""If a subscription still needs a stream's old events, retention skips that stream for at most this many seconds."""
NEARLY_DUE_MAX: Final = 4_096
"""The most streams that are shortened early, together with those that are due."""
OF_ONE_STREAM: Final = (
    StreamNotFound,
    StreamTombstoned,
    Outdated,
    DatabaseCorrupt,
    DiskFull,
    ArchiveUnavailable,
)
"""The errors after which other streams can be shortened. Another call has changed the stream, or a finding tells."""


class Hold(NamedTuple):
    """Why a stream is skipped: too few of its events can go until each of the subscriptions has reached a position."""

    awaited: list[tuple[SubscriptionState, int]]
    policies: tuple[RetentionPolicy, ...]
    until_s: float

    def lasts(self, context: StoreContext) -> bool:
        """Return whether another look at the stream would be in vain. This reads nothing."""
        memory = context.memory
        is_current = context.loop.time() < self.until_s and memory.state.policies is self.policies
        return is_current and any(
            _is_behind(context, then, memory.subscriptions.get(then.name), position)
            for then, position in self.awaited
        )


def _is_behind(
    context: StoreContext, then: SubscriptionState, now: SubscriptionState | None, position: int
) -> bool:
    """Return whether a subscription is still what it was `then`, and has not got to `position` since."""
    if now is None:
        return False
    if now is then:
        return not now.is_projection or context.reported_by(now) < position
    is_same = (now.generation, now.definition, now.options) == (
        then.generation,
        then.definition,
        then.options,
    )
    return is_same and now.checkpoint < position


@dataclass
class _Pass:
    """The remaining turns of a policy's pass, and how long its turns have taken so far."""

    turns: AsyncGenerator[bool, None]
    took_s: float = 0.0


class Round:
    """One round of a store's policies.

    `held` and `suspects` outlive the round. `held` has the streams whose old events a subscription needs. `suspects`
    has those at which a whole archive has failed. They go last, in case their own write is what makes it hang.
    """

    def __init__(
        self,
        context: StoreContext,
        streams: LocalStreams,
        near: NearLimits,
        held: dict[str, Hold],
        suspects: set[str],
    ) -> None:
        self._context = context
        self._streams = streams
        self._near = near
        self._held = held
        self._suspects = suspects
        self._postponed: dict[RetentionPolicy, dict[str, StreamInfo]] = {}
        self._removed = 0
        self._failed_archives: set[str] = set()
        self._defect: Exception | None = None
        """The first unexpected error of a stream, which is raised once the other streams have had their turn."""
        self._nearly_due: dict[RetentionPolicy, dict[str, StreamInfo]] = {}

    async def run(self, pause_after: Callable[[float], float]) -> int:
        """Continue until every policy has made a pass, and return how many events were removed.

        While others are still at work, a policy begins again after a pause, which `pause_after` derives from the
        duration of its pass.
        """
        context = self._context
        now_s = context.loop.time
        passes: dict[RetentionPolicy, _Pass] = {}
        again_at_s: dict[RetentionPolicy, float] = {}
        try:
            while not again_at_s.keys() >= {*(policies := context.memory.state.policies)}:
                for policy in policies:
                    began_s = now_s()
                    if policy not in passes:
                        if policy in again_at_s and began_s < again_at_s[policy]:
                            continue
                        passes[policy] = _Pass(self._turns(policy))
                    current = passes[policy]
                    has_more = await anext(current.turns, None)
                    current.took_s += now_s() - began_s
                    if not has_more:
                        again_at_s[policy] = now_s() + pause_after(passes.pop(policy).took_s)
        finally:
            for each in passes.values():
                await each.turns.aclose()
        # Streams that are written in turn share the pages of the file, so it writes less to shorten them together.
        if self._removed >= MIN_EVENTS:
            await self._shorten_all(self._nearly_due, early=True)
        await self._shorten_all(self._postponed, early=False)
        if not self._failed_archives:
            self._suspects.clear()
        if self._defect is not None:
            raise self._defect
        return self._removed

    async def _shorten_all(
        self, streams: Mapping[RetentionPolicy, Mapping[str, StreamInfo]], *, early: bool
    ) -> None:
        for policy, by_id in streams.items():
            waiting = deque(by_id.values())
            while waiting:
                await self._shorten_some(policy, waiting, early=early)

    async def _turns(self, policy: RetentionPolicy) -> AsyncGenerator[bool, None]:
        """Make a pass, and yield True after each turn."""
        async with aclosing(self._near.pages(policy, self._before_us(policy))) as pages:
            async for page, _ in pages:
                waiting: deque[StreamInfo] = deque()
                for stream, events, surplus, _ in page:
                    if stream.stream_id in self._suspects:
                        self._postponed.setdefault(policy, {})[stream.stream_id] = stream
                    elif surplus >= due_at(events):
                        waiting.append(stream)
                    elif surplus >= nearly_due_at(events):
                        self._note_nearly_due(policy, stream)
                yield True
                while waiting:
                    await self._shorten_some(policy, waiting, early=False)
                    yield True

    def _before_us(self, policy: RetentionPolicy) -> int | None:
        return expired_before_us(policy, self._context.steady_us())

    def _note_nearly_due(self, policy: RetentionPolicy, stream: StreamInfo) -> None:
        if sum(map(len, self._nearly_due.values())) < NEARLY_DUE_MAX:
            self._nearly_due.setdefault(policy, {})[stream.stream_id] = stream

    def _may_shorten(self, policy: RetentionPolicy, stream_id: str) -> bool:
        policies = self._context.memory.state.policies
        is_held = stream_id in self._held and self._held[stream_id].lasts(self._context)
        lacks_archive = self._failed_archives and self._failed_archives & archives_of(policies, stream_id)
        return policy in policies and not (is_held or lacks_archive or gives_way(policy, policies, stream_id))

    async def _shorten_some(
        self, policy: RetentionPolicy, waiting: deque[StreamInfo], *, early: bool
    ) -> None:
        """Take some of the `waiting` streams, and shorten them in one batch. `early` includes the nearly due ones."""
        context = self._context
        before_us = self._before_us(policy)
        how = Options(policy=policy)
        batch: RemovalBatch | None = None
        holds: dict[str, Hold] = {}
        while waiting and not (batch and batch.is_full):
            stream = waiting.popleft()
            if not self._may_shorten(policy, stream.stream_id):
                continue
            batch = batch or await RemovalBatch.begin(context)
            try:
                _, head, (first, end, last, _), *_ = await find_surplus(context, policy, stream, before_us)
                if end - first >= (nearly_due_at if early else due_at)(last + 1 - first):
                    await batch.add(removal := self._streams.removal(stream.stream_id, head, end, how))
                    if removal.holding:
                        holds[stream.stream_id] = await self._hold_of(removal, end, last)
                elif not early and end - first >= nearly_due_at(last + 1 - first):
                    self._note_nearly_due(policy, stream)
            except ShoalError as error:
                self._pass_over({stream.stream_id: error})
            except Exception as error:  # noqa: BLE001 - `run` raises it
                self._defect = self._defect or error
        if batch is None:
            return
        results, errors = await batch.finish()
        for done in results:
            self._removed += done.events
            # Streams that are not remembered are only examined sooner.
            if done.stream_id in holds and len(self._held) < MOST_STREAMS:
                self._held[done.stream_id] = holds[done.stream_id]
        self._pass_over(errors)

    async def _hold_of(self, removal: Removal, end: int, last: int) -> Hold:
        """Return a hold that ends once the slowest subscriptions have processed enough for the stream to be due."""
        context = self._context
        policies = context.memory.state.policies
        held = min(each.held for each in removal.holding)
        version = min(end, held + due_at(last + 1 - held)) - 1
        page = await read_page(context, removal.stream_id, version, 1, 1, backward=False)
        position = min((each.position for each in page.events), default=0)
        awaited = []
        for state in (each.state for each in removal.holding if each.held == held):
            selector = self._context.selectors.of(state)
            through = await last_selected(context, selector, removal.stream_id, held, version + 1)
            awaited.append((state, min(position, through)))
        return Hold(awaited, policies, context.loop.time() + HELD_S)

    def _pass_over(self, errors: Mapping[str, ShoalError]) -> None:
        """Given the error of each stream, raise the first that may concern other streams too."""
        for stream_id, error in errors.items():
            if isinstance(error, ArchiveUnavailable) and not isinstance(error, StreamNotArchived):
                self._failed_archives.add(error.facts["archive"])
                if len(self._suspects) < MOST_STREAMS:
                    self._suspects.add(stream_id)
            elif not isinstance(error, OF_ONE_STREAM):
                raise error
