"""Reads the span of a suspicion from the store, and describes the incidents in it that nobody has heard of."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from shoal.base.clock import WallReading
from shoal.base.text import counted
from shoal.features.alarms.backlogs import History, Span
from shoal.features.alarms.fields import Found
from shoal.features.alarms.notify.ages import during
from shoal.features.alarms.readings import Readings
from shoal.features.alarms.sensors.other_detectors import Detected
from shoal.features.alarms.state import Suspicion
from shoal.features.alarms.timeline import Reading, time_of
from shoal.model.time.timestamps import LATEST_US
from shoal.types import Event

_MARGIN_MS: Final = 600_000
"""How far around a suspicion the alarm looks at least, to see which of its incidents were known."""
_NEWER_THAN_ALL: Final = Reading(LATEST_US, 0, holds=False)
"""This stands in for the latest reading, so that no old value causes a doubt."""


class Past(NamedTuple):
    """The incidents of a stream's part that were over when their readings arrived, and one message for all."""

    subject: str
    part: str
    spans: list[Span]
    message: str


class Replay(NamedTuple):
    """The stored readings of one name in a stream. `read` passes on the events of a stream between two times."""

    stream_id: str
    name: str
    readings: Readings
    read: Callable[[str, int, int, Callable[[Event], None]], Awaitable[None]]
    now: WallReading

    async def untold(self, suspicion: Suspicion, for_ms: int, cleared_us: int) -> list[Span]:
        """Return the incidents that a backlog has revealed. `cleared_us` is the time of the latest normal reading."""
        history = History(suspicion, for_ms)
        margin_us = 1_000 * max(for_ms, _MARGIN_MS, 2 * self.readings.sensors.interval_ms(self.stream_id))
        around = Span(suspicion.since_us - margin_us, suspicion.until_us + margin_us)
        await self._each(around, lambda reading, _: history.add(reading))
        return history.untold(cleared_us)

    async def describe(self, spans: list[Span]) -> str | None:
        """Describe the longest incident by its worst reading, unless its events have been removed meanwhile."""
        longest = max(spans, key=lambda each: each.last_us - each.first_us)
        worst: tuple[float, str] | None = None

        def take(reading: Reading, found: Found | Detected) -> None:
            nonlocal worst
            if reading.holds and longest.first_us <= reading.time_us <= longest.last_us:
                this = self.readings.excess(found), reading.message
                worst = max(worst or this, this)

        await self._each(longest, take)
        others = f", and {counted(len(spans) - 1, 'more time')}" if len(spans) > 1 else ""
        return (
            worst and f"{self.readings.lasted(worst[1])} {during(*longest)}{others}. The readings came late"
        )

    async def _each(self, span: Span, take: Callable[[Reading, Found | Detected], None]) -> None:
        def take_event(event: Event) -> None:
            if found := self.readings.named(self.stream_id, self.readings.values(event)).get(self.name):
                time_us = time_of(event, self.now)
                if reading := self.readings.reading(event, self.name, found, time_us, _NEWER_THAN_ALL):
                    take(reading, found)

        await self.read(self.stream_id, *span, take_event)
