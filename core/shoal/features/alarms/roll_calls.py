"""Keeps a `Roster` for each shared stream of an alarm, and takes absent sensors out of their waits and incidents."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from shoal.features.alarms.backlogs import QUIET_MS
from shoal.features.alarms.evaluation import MAX_SUBJECTS, Evaluator
from shoal.features.alarms.notify.ages import during
from shoal.features.alarms.readings import sensor_of
from shoal.features.alarms.sensors.absences import Roster
from shoal.features.alarms.timeline import Reading
from shoal.features.alarms.wording import in_past_tense

NEVER_MS: Final = 2**62
"""The `decides_ms` of a stray radio's observation. Time alone does not fire the alarm for it."""


class RollCalls:
    """The rosters of one alarm, by their streams. `declared_pause_us` returns the pause that an owner has allowed."""

    def __init__(self, now_ms: Callable[[], int], declared_pause_us: Callable[[str], int | None]) -> None:
        self._now_ms = now_ms
        self._declared_pause_us = declared_pause_us
        self._rosters: dict[str, Roster] = {}
        self._due_ms: dict[str, int] = {}
        """When to look for absent sensors in the streams that have had new readings."""
        self._names = 0
        """How many names all rosters have."""

    @property
    def is_overgrown(self) -> bool:
        """Whether it is time to `clear`, because each false decode of a radio leaves a name behind."""
        return self._names > 2 * MAX_SUBJECTS

    def clear(self) -> None:
        """Drop all rosters. The probe rebuilds them together with its timelines."""
        self._rosters.clear()
        self._names = 0

    def replace(self, stream_id: str, roster: Roster | None) -> None:
        """Use a roster that was rebuilt from a stream's events. None says that the stream is not shared."""
        if former := self._rosters.pop(stream_id, None):
            self._names -= former.size
        if roster:
            self._rosters[stream_id] = roster
            self._names += roster.size
            self._due_ms.setdefault(stream_id, self._now_ms() + QUIET_MS)

    def add(self, stream_id: str, name: str, reading: Reading, *, is_backlog: bool) -> None:
        """Note a new reading. After one of a backlog, the other sensors get time to send theirs."""
        if roster := self._rosters.get(stream_id):
            size = roster.size
            roster.add(name, reading.time_us, holds=reading.holds)
            self._names += roster.size - size
            self._due_ms.setdefault(stream_id, self._now_ms() + (QUIET_MS if is_backlog else 0))

    def is_stray(self, stream_id: str, name: str) -> bool:
        """Return whether a radio may be a false decode, or a neighbour's."""
        return stream_id in self._rosters and self._rosters[stream_id].is_stray(name)

    def absent_since_us(self, stream_id: str, name: str) -> int | None:
        """Return when a sensor was last heard, if it is absent from a shared stream."""
        roster = self._rosters.get(stream_id)
        return roster.absent_since_us(name, self._declared_pause_us(stream_id)) if roster else None

    async def call(self, evaluator: Evaluator, own: str, title: Callable[[str], Awaitable[str]]) -> None:
        """Tell `evaluator` of the absent sensors. `own` is the name of the readings of its empty part."""
        now_ms = self._now_ms()
        for stream_id in [name for name, due_ms in self._due_ms.items() if due_ms <= now_ms]:
            for part, last in evaluator.active(stream_id).items():
                if not last.holds or (heard_us := self.absent_since_us(stream_id, part or own)) is None:
                    continue
                if last.decides_ms == NEVER_MS and not evaluator.is_firing(stream_id, part):
                    evaluator.end(stream_id, part, "")
                    continue
                message = f"{sensor_of(part) or 'a sensor'} in {await title(stream_id)} is lost"
                # A sensor has no message if this leader has found none of its readings.
                if last.message:
                    message += f": it was last heard {during(heard_us, heard_us)}, when {in_past_tense(last.message)}"
                evaluator.lose(stream_id, part, message)
            del self._due_ms[stream_id]
