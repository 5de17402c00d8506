"""The probe of an `unchanged` alarm, which reads events as that of a `value` alarm does.

A *run* is the period in which a stream's field has kept its present value. Every usable reading meets the condition,
and one with another value begins the next run. The alarm fires once a run has lasted `for_ms`:

- Its readings may span that time, which proves it.
- Or the rest of that time passes without a reading, because many gateways send only changes. If the node or the input
  was away meanwhile, the sensor first gets the chance to report.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from hashlib import blake2b
from heapq import nsmallest
from typing import Final

from shoal.base.amounts import format_duration
from shoal.base.clock import WallReading
from shoal.features.alarms.evaluation import MAX_SUBJECTS, Evaluator, key_of, short, subject_of
from shoal.features.alarms.fields import Blank, Found
from shoal.features.alarms.probes import Sources, uptime_behind
from shoal.features.alarms.readings import Readings, Values
from shoal.features.alarms.rules import UnchangedCondition, ValueCondition
from shoal.features.alarms.sensors.watched_sensors import Order
from shoal.features.alarms.state import AlarmState, Run
from shoal.features.alarms.timeline import Reading, Timeline
from shoal.features.alarms.value_doubts import why_incomparable, why_unusable
from shoal.features.alarms.value_probe import Timelines, Timing, ValueProbe
from shoal.features.alarms.wording import Wording, is_out_of_reach, shown_text
from shoal.model.series.series import number_in
from shoal.types import Event

STORED_RUNS: Final = 2_000
LONGEST_UNSTORED_MS: Final = 600_000
"""A run is stored once it has lasted this long or a tenth of `for_ms`, and runs are saved at most that often."""


@dataclass(slots=True)
class _Latest:
    """The latest reading of a run, and for how long the run had lasted by then."""

    reading: Reading
    held_ms: int
    arrived_ms: int
    excused_until_ms: int = 0

    def lasted_ms(self, now_ms: int) -> int:
        return self.held_ms + now_ms - self.arrived_ms


class _Values(Readings):
    """Every usable reading meets the condition, and has a hash of its value."""

    def may_hold(self, _event: Event, _values: Values) -> bool:
        return True

    def lasted(self, message: str) -> str:
        return f"{super().lasted(message)} and did not change"

    def _judge(
        self, event: Event, found: Found, order: Order, wording: Wording
    ) -> tuple[Reading | None, str | None]:
        stream_id = event.stream_id
        value = found.value
        if value is None or isinstance(value, tuple | Blank):
            return None, why_incomparable(found)
        verdict = self.sensors.judge(stream_id, event.event_type, found, order)
        if is_out_of_reach(value) or not self._counts(stream_id, verdict):
            return None, why_unusable(found, verdict)
        self.doubts.stream_with_value = self.doubts.stream_with_value or stream_id
        message = f"{wording.name} is {short(shown_text(value, wording))}"
        return Reading(*order, holds=True, message=message, value=_hash(value)), None


class UnchangedProbe(ValueProbe):
    """Finds the sensors whose field keeps one value. The keys of the maps are the `key_of` a stream and its part."""

    _READINGS = _Values

    def __init__(self, condition: UnchangedCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(ValueCondition(condition.field, condition.stream, condition.types), state, sources)
        # Pass a duration of 0, because this probe itself waits for `for_ms`.
        self.evaluator = Evaluator(0, state.firing, overflow=state.overflow, parts=state.parts)
        self._runs = state.runs | state.shared_runs
        self._latest: dict[str, _Latest] = {}
        self._unstored_ms = min(LONGEST_UNSTORED_MS, self._for_ms // 10)
        self._keep_at_ms = self._began_ms + self._unstored_ms

    @property
    def full(self) -> bool:
        return len(self._latest) >= MAX_SUBJECTS

    async def poll(self) -> None:
        await super().poll()
        now_ms = self._now_ms()
        for key, latest in [*self._latest.items()]:
            stream_id, _, part = key.partition("\0")
            name = part or self._names[0]
            is_due = latest.lasted_ms(now_ms) >= self._for_ms and now_ms >= latest.excused_until_ms
            if not is_due or self._is_active(stream_id, name):
                continue
            if self._roll_calls.absent_since_us(stream_id, name) is not None:
                self._drop([key])
            elif (left_ms := await self._grace_ms(stream_id, latest)) > 0:
                latest.excused_until_ms = now_ms + left_ms
            else:
                self._report(stream_id, name, 0, is_past=True)

    async def _grace_ms(self, stream_id: str, latest: _Latest) -> int:
        """Return how much longer a sensor is awaited, because a change may have been missed since its last reading."""
        wait_ms = min(self._for_ms, max(2 * self.sensors.interval_ms(stream_id), self._for_ms // 10))
        left_ms = self._began_ms + wait_ms - self._now_ms() if latest.arrived_ms <= self._began_ms else 0
        uptime = await uptime_behind(self._store, self._members, stream_id)
        if uptime is None or uptime.interrupted_ms is None:
            return left_ms
        # The uptime stands still while the input is disconnected.
        return max(left_ms, uptime.interrupted_ms + wait_ms - uptime.total_ms)

    def _key(self, stream_id: str, name: str) -> str:
        return key_of(stream_id, self._part(name))

    def _is_active(self, stream_id: str, name: str) -> bool:
        part = self._part(name)
        return self.evaluator.is_firing(stream_id, part) or name in self._active(stream_id)

    def _needed_since_us(self, stream_id: str, name: str, timeline: Timeline) -> int:
        needed_us = super()._needed_since_us(stream_id, name, timeline)
        if timeline.latest and self._continued(self._key(stream_id, name), timeline):
            # The stored runs would show any change before this time, so a restart need not read whole runs again.
            return max(needed_us, timeline.latest.time_us - 2_000 * self._unstored_ms)
        return needed_us

    def _continued(self, key: str, timeline: Timeline) -> Run | None:
        """Return the known run of a sensor, unless the timeline shows that it has ended."""
        run = self._runs.get(key)
        is_same = run and timeline.latest and timeline.latest.value == run.value
        return run if run and is_same and timeline.cleared_us <= run.since_us else None

    def _age_ms(self, event: Event, now: WallReading, *, just_arrived: bool) -> int:
        # A delay does not count, or a sensor whose clock is an hour behind would seem frozen after each reading.
        return 0 if just_arrived else max(0, now.epoch_us - event.epoch_us) // 1_000

    def _move_wait(self, stream_id: str, name: str, latest: Reading, decides_ms: int) -> None:
        if known := self._latest.get(self._key(stream_id, name)):
            known.held_ms = self._timelines[stream_id][name].held_ms(latest.time_us)
            known.excused_until_ms = max(known.excused_until_ms, decides_ms)

    def _observe(
        self, stream_id: str, name: str, reading: Reading, times_ms: Timing, *, is_past: bool = False
    ) -> None:
        timeline = self._timelines[stream_id][name]
        key = self._key(stream_id, name)
        _, age, decides_ms = times_ms
        if reading.value is None or timeline.since_us is None or (key not in self._latest and self.full):
            return
        former = self._runs.get(key)
        if (run := self._continued(key, timeline)) and run.since_us < timeline.since_us:
            # The first readings of the run lie too far back, or were removed.
            timeline.add(Reading(run.since_us, 0, holds=True, value=run.value))
        held_ms = timeline.held_ms(reading.time_us)
        if former and not run and (former.value != reading.value or held_ms < self._for_ms):
            # No delay against flapping is needed, because the next incident is at least `for_ms` away.
            self.evaluator.end(stream_id, self._part(name), f"{reading.message}, so it has changed")
            self._withheld.get(stream_id, {}).pop(self._part(name), None)
        self._runs[key] = Run(reading.value, timeline.since_us)
        known = self._latest.get(key)
        # A frozen gateway may repeat its time too, which must not stop the wait.
        if not (run and known and (known.reading.time_us, known.held_ms) == (reading.time_us, held_ms)):
            self._latest[key] = _Latest(reading, held_ms, self._now_ms() - age)
        if held_ms >= self._for_ms or self._is_active(stream_id, name):
            self._report(stream_id, name, decides_ms, is_past=is_past)

    def _report(self, stream_id: str, name: str, decides_ms: int, *, is_past: bool) -> None:
        reading = self._latest[self._key(stream_id, name)].reading
        message = f"{reading.message}, and has not changed for {format_duration(self._for_ms)}"
        super()._observe(
            stream_id, name, reading._replace(message=message), (0, 0, decides_ms), is_past=is_past
        )

    def _hand_over(self, stream_id: str, timelines: Timelines, found: Collection[str]) -> None:
        super()._hand_over(stream_id, timelines, found)
        self._drop([key for key in self._runs if subject_of(key) == stream_id])

    def _remembered(self) -> set[str]:
        return {*super()._remembered(), *map(subject_of, self._runs)}

    def _forget(self, stream_id: str) -> None:
        self.evaluator.forget(stream_id, f"{short(stream_id)} was deleted")
        super()._forget(stream_id)
        self._drop([key for key in self._runs if subject_of(key) == stream_id])

    def _drop(self, keys: Collection[str]) -> None:
        for key in keys:
            self._runs.pop(key, None)
            self._latest.pop(key, None)
        self._keep_at_ms = 0

    def keep(self, state: AlarmState) -> bool:
        has_changed = super().keep(state)
        now_ms = self._now_ms()
        # An incident is never stored without its run, or the next leader could not tell whether the value has changed.
        if now_ms < self._keep_at_ms and not has_changed:
            return False
        self._keep_at_ms = now_ms + self._unstored_ms
        firing = {key_of(stream_id, part) for stream_id, parts in state.parts.items() for part in parts}
        brief = {key for key, each in self._latest.items() if each.lasted_ms(now_ms) < self._unstored_ms}
        kept = nsmallest(
            STORED_RUNS,
            self._runs.keys() - (brief - firing),
            key=lambda key: (key not in firing, self._runs[key].since_us),
        )
        before = state.runs, state.shared_runs
        state.runs = {key: self._runs[key] for key in kept if key == subject_of(key)}
        state.shared_runs = {key: self._runs[key] for key in kept if key != subject_of(key)}
        return has_changed or before != (state.runs, state.shared_runs)


def _hash(value: str | float) -> int:
    """Return the same small number for 5, 5.0 and "5.0". It stands in the stored state, which must stay small."""
    number = value if type(value) is int else number_in(value)
    text = value if number is None else int(number) if number == int(number) else number
    return int.from_bytes(blake2b(repr(text).encode(), digest_size=6).digest())
