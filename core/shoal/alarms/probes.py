"""Probes look at the store and the boards, and tell a judge for which subjects a condition holds."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from shoal.alarms.judging import MAX_SUBJECTS, Judge, Observation
from shoal.alarms.rules import (
    AwayCondition,
    DiskCondition,
    LagCondition,
    SilentCondition,
    ValueCondition,
    duration,
)
from shoal.alarms.state import AlarmState
from shoal.base.clock import Clock
from shoal.errors import NotFound
from shoal.model.names import SYSTEM_PREFIX
from shoal.model.series import field_path, number_at
from shoal.store.local import LocalStore
from shoal.types import NO_STREAM, Event, EventFilter

PAGE: Final = 200
REPLAYED_EVENTS: Final = 10_000
"""How many events of the store a new leader goes back at most, to find what the former one has not judged."""
PAUSE_FACTOR: Final = 20
"""An alarm about silence pauses this many times as long as it took to list its streams."""
NAME_CHARACTERS: Final = 80

C = TypeVar("C")


class Boards(Protocol):
    """The members of the cluster as the leader sees them, including itself."""

    def answering(self) -> Mapping[str, bool]:
        """Whether each member answers, by node id."""

    async def disk_percent(self, node_id: str) -> float | None:
        """How full the disk of a member is; None if it does not answer."""


class Sources(NamedTuple):
    """What probes look at."""

    store: LocalStore
    boards: Boards
    clock: Clock


class Probe(ABC, Generic[C]):
    """Observes the condition of one alarm. Events up to `position` have been given to `judge`."""

    interval_s = 1.0

    def __init__(self, condition: C, state: AlarmState, sources: Sources) -> None:
        self._condition = condition
        self._store, self._boards, self._clock = sources
        self._now_ms = self._clock.monotonic_ms
        self._page = min(PAGE, self._store.limits.page_events)
        self.position = state.position
        self.judge = Judge(state.rule.for_ms, state.firing)

    @abstractmethod
    async def look(self) -> None:
        """Give the judge what is new. Raises ShoalError if the store cannot be read."""

    def _tell(self, subject: str, predicate: str, *, holds: bool, version: int | None = None) -> None:
        self.judge.observe(
            Observation(subject, holds, f"{_short(subject)} {predicate}", self._now_ms(), version)
        )

    def _clear_all_but(self, subjects: Collection[str], predicate: str) -> None:
        for subject in self.judge.holding:
            if subject not in subjects:
                self._tell(subject, predicate, holds=False)


def make_probe(state: AlarmState, sources: Sources) -> Probe[Any]:
    """The probe for an alarm, which continues from its stored state."""
    match condition := state.rule.condition:
        case SilentCondition():
            return _SilenceProbe(condition, state, sources)
        case ValueCondition():
            return _ValueProbe(condition, state, sources)
        case DiskCondition():
            return _DiskProbe(condition, state, sources)
        case LagCondition():
            return _LagProbe(condition, state, sources)
        case AwayCondition():
            return _AwayProbe(condition, state, sources)


class _AwayProbe(Probe[AwayCondition]):
    async def look(self) -> None:
        members = self._boards.answering()
        for node_id, answers in members.items():
            self._tell(node_id, "answers again" if answers else "does not answer", holds=not answers)
        self._clear_all_but(members, "has left the cluster")


class _DiskProbe(Probe[DiskCondition]):
    interval_s = 10.0

    async def look(self) -> None:
        members = self._boards.answering()
        used = await asyncio.gather(*map(self._boards.disk_percent, members))
        for node_id, percent in zip(members, used, strict=True):
            if percent is not None:
                self._tell(
                    node_id, f"uses {percent:.1f} % of its disk", holds=percent > self._condition.above
                )
        self._clear_all_but(members, "has left the cluster")


class _LagProbe(Probe[LagCondition]):
    async def look(self) -> None:
        name = self._condition.subscription
        try:
            lag = (await self._store.subscriptions.stats(name)).lag
        except NotFound:
            self._tell(name, "does not exist as a subscription", holds=True)
        else:
            self._tell(name, f"is {lag:,} events behind", holds=lag > self._condition.above)


class _SilenceProbe(Probe[SilentCondition]):
    """Compares the versions of streams from look to look, so it needs neither events nor their times."""

    def __init__(self, condition: SilentCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources)
        self._for_ms = state.rule.for_ms
        self.judge = Judge(0, state.firing)  # a stream counts as silent only after `for_ms`
        long_ago_ms = self._now_ms() - self._for_ms
        self._heads = {name: (incident.version, long_ago_ms) for name, incident in state.firing.items()}
        """The version of each stream, and when that was first seen."""

    async def look(self) -> None:
        pattern, for_ms = self._condition.stream, self._for_ms
        began_ms = self._now_ms()
        versions = await self._versions(pattern)
        self.interval_s = max(Probe.interval_s, (self._now_ms() - began_ms) * PAUSE_FACTOR / 1000)
        if versions is None:
            self._tell(pattern, f"matches more than {MAX_SUBJECTS:,} streams: narrow it", holds=True)
            return
        # If nothing matches, the pattern itself is silent. Otherwise nobody would notice a misspelt one.
        versions = versions or {pattern: NO_STREAM}
        now_ms, silence = self._now_ms(), f"has had no event for {duration(for_ms)}"
        before, self._heads = self._heads, {}
        for stream_id, version in versions.items():
            known, since_ms = before.get(stream_id, (None, now_ms))
            since_ms = since_ms if version == known else now_ms
            self._heads[stream_id] = version, since_ms
            if now_ms - since_ms >= for_ms:
                self._tell(stream_id, silence, holds=True, version=version)
            elif version not in {known, NO_STREAM}:
                self._tell(stream_id, "gets events again", holds=False)
        if pattern not in versions:
            self._tell(pattern, "matches streams now", holds=False)
        self._clear_all_but(versions, "was deleted")

    async def _versions(self, pattern: str) -> dict[str, int] | None:
        """The versions of the streams that match; None if they are too many."""
        found: dict[str, int] = {}
        after, system = None, pattern.startswith(SYSTEM_PREFIX)
        while True:
            page = await self._store.streams.list_page(
                "", pattern, after, self._page, system=system, consistency="local"
            )
            found |= {stream.stream_id: stream.version for stream in page.streams}
            if len(found) > MAX_SUBJECTS:
                return None
            if (after := page.next) is None:
                # The summaries of a board are silent for a minute at a time, and would report each outage twice.
                summaries = {f"{name}-minutes" for name in found if name.startswith("board-")}
                return {name: version for name, version in found.items() if name not in summaries}


class _ValueProbe(Probe[ValueCondition]):
    """Reads every new event that matches, so that it misses no spike."""

    def __init__(self, condition: ValueCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources)
        self._path = field_path(condition.field, "field")
        self._selection = EventFilter(
            types=condition.types,
            stream_pattern=condition.stream,
            system=(condition.stream or "").startswith(SYSTEM_PREFIX),
        )
        self.position = max(state.position, self._store.head - REPLAYED_EVENTS)
        self._knows_latest = False
        self._looked_ms = self._now_ms()
        self._deletes: int | None = None

    async def look(self) -> None:
        if not self._knows_latest:
            await self._find_latest()
            self._knows_latest = True
        await self._read_new()
        if (deletes := self._store.deletes) != self._deletes:
            for stream_id in self.judge.holding:
                if not await self._store.streams.exists(stream_id, consistency="local"):
                    self._tell(stream_id, "was deleted", holds=False)
            self._deletes = deletes

    async def _find_latest(self) -> None:
        """Begin with the present values, as far as the last page of events before `position` has them."""
        page = await self._store.streams.read_events(
            self._selection, self.position + 1, self._page, "backward", consistency="local"
        )
        seen = (self._observation(event, self._looked_ms) for event in reversed(page.events))
        for latest in {each.subject: each for each in seen if each is not None}.values():
            self.judge.observe(latest)

    async def _read_new(self) -> None:
        head, now_us, now_ms = self._store.head, self._clock.wall().epoch_us, self._now_ms()
        while self.position < head:
            page = await self._store.streams.read_events(
                self._selection, self.position, self._page, consistency="local"
            )
            for event in page.events:
                # Timestamps only place an event between the last look and this one, so a wrong clock does no harm.
                age_ms = min(max(0, now_us - event.epoch_us) // 1_000, now_ms - self._looked_ms)
                if (seen := self._observation(event, now_ms - age_ms)) is not None:
                    self.judge.observe(seen)
            self.position = page.next
            await asyncio.sleep(0)  # a read from memory does not let other tasks run
        self._looked_ms = now_ms

    def _observation(self, event: Event, at_ms: int) -> Observation | None:
        """None if the event has no number in the field."""
        value = number_at(event.data, self._path)
        if value is None:
            return None
        above, below = self._condition.above, self._condition.below
        excess = ""
        if above is not None and value > above:
            excess = f", above {above:.15g}"
        elif below is not None and value < below:
            excess = f", below {below:.15g}"
        message = f"{_short(self._condition.field)} in {_short(event.stream_id)} is {value:.15g}{excess}"
        return Observation(event.stream_id, bool(excess), message, at_ms)


def _short(name: str) -> str:
    """A name for a message. Messages are stored, so their length is limited."""
    return name if len(name) <= NAME_CHARACTERS else f"{name[:NAME_CHARACTERS]}..."
