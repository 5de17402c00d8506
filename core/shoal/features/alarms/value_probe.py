"""The probe of a `value` alarm, which turns events into observations for the alarm's evaluator.

`position` divides the store's events, and each side has its own reader:

- Every later event is evaluated, so that no spike is missed.
- Of the earlier events, only each stream's latest reading counts, along with how long the condition had held by then.
  The *scan* reads those when the probe starts, a part in each poll.

Readings can arrive out of order, so each passes through its stream's `Timeline`, and only the newest is observed.
"""

# A sensor is *retired* if it has stopped reporting, and is either hidden by an admin or continued by another watched
# stream. Its last reading must then not keep the alarm firing. Silence alone is not enough, because the leak that a
# sensor has reported may have drowned it.

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from shoal.features.alarms.evaluation import MAX_FIRING, MAX_SUBJECTS, Observation, short
from shoal.features.alarms.event_probes import PAGE, REPLAYED_EVENTS, EventProbe
from shoal.features.alarms.fields import Value
from shoal.features.alarms.probes import Sources
from shoal.features.alarms.rules import ValueCondition
from shoal.features.alarms.state import AlarmState
from shoal.features.alarms.timeline import Reading, Timeline, age_ms, time_of
from shoal.features.alarms.value_doubts import ALL_STREAMS, Doubts, why_incomparable
from shoal.features.alarms.watched_sensors import WatchedSensors
from shoal.features.alarms.wording import judge, mismatch, unannounced
from shoal.model.time.timestamps import EARLIEST_US
from shoal.types import Event

SEARCHED_EVENTS: Final = 1_000
"""How many of a stream's events an alarm searches, at most, to find the stream's latest value.

If the alarm names the stream explicitly, the larger limit `REPLAYED_EVENTS` applies.
"""
SCAN_COST: Final = 5_000
"""The work budget of one poll for scanning streams. The unit is the cost of decoding one event."""


class ValueProbe(EventProbe[ValueCondition]):
    """Checks a field of the matching events against a condition. All maps have stream ids as their keys."""

    def __init__(self, condition: ValueCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources, condition.stream, condition.types)
        self.position = max(state.position, self._store.head - REPLAYED_EVENTS)
        """The events up to this position are evaluated, or left to the scan. It only rises."""
        self.sensors = WatchedSensors(condition, state, sources)
        self._timelines: dict[str, Timeline] = {}
        """A cache. Any timeline may be dropped, because the stream's events can rebuild it."""
        self._withheld: dict[str, Observation] = {}
        """The last readings of streams that meet the condition, but may be retired. They count if that changes."""
        self._deletes: int | None = None
        """The store's count of deletions at the last poll. While it is the same, all known streams still exist."""

        self.scanning = True
        """Whether the scan has streams left. If not, `_unscanned` is empty, and `_scan_after` is None."""
        self._unscanned = [*state.firing, *state.pending]
        """The streams that the scan reads next, from the end. It begins with those that met the condition before."""
        self._scan_after: str | None = ""
        """The stream id after which the list of all streams continues, or None after its last page."""
        self._searched_deeply = {*self._unscanned, condition.stream}
        """The streams that are expected to have the field, so that a longer search for it pays."""

        # This collects the signs that the alarm cannot work as meant, such as a misspelt field, for `warning`. Its
        # `stream_with_value` is a stream that proves that the field exists. Its `mismatch` is a warning that stays
        # until something shows that the field can meet the condition.
        self._doubts = Doubts()
        self._searched_for_text: set[str] = set()
        """The streams whose past was searched for the text of `equals`, and need not be searched again."""
        self._warned_of: str | None = None
        """The stream that `warning` is about, as `Doubts.warning` returns it."""

    async def poll(self) -> None:
        if (reworded := await self.sensors.reworded()) and self._condition.equals is not None:
            self._scan_again(reworded)
        if (deletes := self._store.deletes) != self._deletes:
            await self._forget_deleted_streams()
            self._deletes = deletes
        await self._continue_scan()
        await self._read_new_events()
        await self._follow_retirements()
        if self._doubts.mismatch and self._doubts.stream_with_value:
            await self._search_for_text(self._doubts.stream_with_value)
        # The first poll has caught up. From now on, new events count as having just arrived.
        self._started = True
        self.warning, self._warned_of = self._doubts.warning(self._condition.field, scanning=self.scanning)

    def _scan_again(self, reworded: Collection[str]) -> None:
        """Read these streams again, because their states have new names, such as "wet", which `equals` may match."""
        for stream_id in reworded:
            self._timelines.pop(stream_id, None)
        if self._doubts.stream_with_value in reworded:
            self._doubts.stream_with_value = None
            self._searched_for_text = set()
        self._unscanned += sorted(reworded)
        self.scanning = True

    async def _follow_retirements(self) -> None:
        """End the incidents of sensors that were retired, and resume those of sensors that are in use after all."""
        for stream_id in self.evaluator.holding:
            if (why := self.sensors.why_retired(stream_id)) is not None:
                last = self.evaluator.forget(stream_id, f"{await self._title(stream_id)} {why}")
                if last is not None and last.message:
                    self._withheld[stream_id] = last
        for stream_id in [*self._withheld]:
            if not self.sensors.may_be_retired(stream_id, scanning=self.scanning):
                self.evaluator.observe(self._withheld.pop(stream_id))

    async def _search_for_text(self, stream_id: str) -> None:
        """End the warning about an unknown state if the stream has been in that state before."""
        if stream_id in self._searched_for_text or len(self._searched_for_text) >= MAX_FIRING:
            return
        remaining = SEARCHED_EVENTS

        def take(event: Event) -> int | None:
            """Return `EARLIEST_US` to read further back, or None to stop."""
            nonlocal remaining
            remaining -= 1
            value = self._fields.value(event, self._condition.field)
            if isinstance(value, str) and value == self._condition.equals:
                self._doubts.mismatch = None
            return EARLIEST_US if remaining and self._doubts.mismatch else None

        await self._read_backward(stream_id, None, take)
        self._searched_for_text.add(stream_id)

    async def _forget_deleted_streams(self) -> None:
        # A stream may have been deleted and recreated, so rebuild its timeline when needed.
        self._timelines.clear()
        for stream_id in filter(None, {*self.evaluator.holding, *self._withheld, *self._doubts.stream_ids()}):
            if await self._store.streams.exists(stream_id, consistency="local"):
                continue
            self._observe_now(stream_id, "was deleted", holds=False)
            self._withheld.pop(stream_id, None)
            if stream_id == self._doubts.stream_with_value:
                # This stream was the proof that the field exists, so scan for another.
                self._scan_after = ""
                self.scanning = True
            self._doubts.forget(stream_id)

    async def _continue_scan(self) -> None:
        """Scan streams until none is left, or this poll's reads have added up to `SCAN_COST`."""
        # The reads of the base class add to `_cost`.
        self._cost = 0
        while self.scanning and self._cost < SCAN_COST:
            if self._unscanned:
                if self._unscanned[-1] not in self._timelines:
                    await self._rebuild_timeline(self._unscanned[-1], None)
                self._unscanned.pop()
            elif self._scan_after is None:
                self.scanning = False
            else:
                page = await self._list_page(self._scan_after or None)
                self._unscanned = [stream.stream_id for stream in reversed(page.streams)]
                self._scan_after = page.next

    async def _read_new_events(self) -> None:
        """Evaluate the events after `self.position` in batches.

        The events of one append stay in the same batch, unless the append is very large.
        """
        head = self._store.head
        after = self.position
        batch: list[tuple[Event, Value]] = []
        while after < head:
            events, after = await self._read_values(after)
            # An event may be the first of a sensor that has the same title as another, and needs telling apart.
            await self.sensors.follow_names()
            for event, value in events:
                if batch and self._ends_batch(batch[-1][0], event, len(batch)):
                    await self._evaluate_batch(batch)
                batch.append((event, value))
            await asyncio.sleep(0)  # yield to other tasks, which a read served from memory never does
        await self._evaluate_batch(batch)
        self.position = after

    def _ends_batch(self, last: Event, event: Event, size: int) -> bool:
        """Return whether a batch of `size` events that ends with `last` is evaluated without the next `event`."""
        # The events of one append arrive at most a microsecond apart.
        if 0 <= event.epoch_us - last.epoch_us <= event.position - last.position:
            return size >= REPLAYED_EVENTS
        # An alarm with a duration (`for_ms`) evaluates delayed readings together, because any of them may show that the
        # condition stopped holding. So end the batch only at `PAGE` events, or if `last` was not delayed.
        return not self._for_ms or size >= PAGE or time_of(last, self._clock.wall()) == last.epoch_us

    async def _evaluate_batch(self, batch: list[tuple[Event, Value]]) -> None:
        """Evaluate the events of `batch` in the order in which they happened, then clear `batch`."""
        now = self._clock.wall()
        for event, value in sorted(batch, key=lambda each: time_of(each[0], now)):
            await self._evaluate_event(event, value)
        if batch:
            self.position = batch[-1][0].position
        batch.clear()

    async def _read_values(self, after: int) -> tuple[list[tuple[Event, Value]], int]:
        """Read one page of events, and return (event, field value) pairs and the next cursor.

        Events that lack the field are omitted. The payloads of the returned events are cleared to save memory.
        """
        # The store's alarms share this lock, so that only one of them has a page of payloads in memory at a time.
        async with self._fields.reading:
            page = await self._store.streams.read_events(
                self._selection, after, self._page, consistency="local"
            )
            found: list[tuple[Event, Value]] = [
                (event, value) for event in page.events if (value := self._value(event)) is not None
            ]
            for event, _ in found:
                event.data_raw = b""
                event.metadata_raw = None
            return found, page.next

    def _value(self, event: Event) -> Value:
        """Return the value of the field, or None, and note that the event's sensor was heard."""
        if event.lost:  # a placeholder is selected whatever the type, and is not a sign of a misspelt field
            return None
        self._doubts.has_events = True
        # The empty tuple stands for an object or an array.
        if (value := self._fields.value(event, self._condition.field)) not in {None, ()}:
            self.sensors.add(event)
        self.sensors.heard(event.stream_id)
        return value

    async def _rebuild_timeline(self, stream_id: str, start: int | None) -> None:
        """Rebuild the record of how long a stream has met the alarm's condition, by reading its past events.

        Events after `self.position` are ignored. Only the latest reading is passed on for evaluation.
        """
        timeline = Timeline()
        now = await self._now()
        latest: Event | None = None
        remaining = REPLAYED_EVENTS if stream_id in self._searched_deeply else SEARCHED_EVENTS

        def take(event: Event) -> int | None:
            """Add the next older event. Return the time back to which more are needed, or None to give up."""
            nonlocal latest, remaining
            if event.position > self.position:
                return EARLIEST_US
            reading = self._reading(event, self._value(event), time_of(event, now), timeline)
            if reading is not None and timeline.add(reading):
                latest = event
            if timeline.latest is None:
                remaining -= 1
                return EARLIEST_US if remaining else None
            if not self._for_ms:
                return timeline.latest.time_us
            # `since_us` is when the condition began to hold, and `cleared_us` is the time of the last normal reading.
            long_enough = timeline.held_ms(timeline.latest.time_us) >= self._for_ms
            return timeline.since_us if long_enough else timeline.cleared_us

        await self._read_backward(stream_id, start, take)
        if not remaining:
            # The search has given up without a reading. The sensor may have failed before all these events, so
            # `sensors` is asked to find out whether the stream has ever had the field.
            self.sensors.consider(stream_id)
        self._cache_timeline(stream_id, timeline)
        if latest is not None and timeline.latest is not None:
            if timeline.cleared_us > EARLIEST_US:
                # A normal reading was found, so the events say how long the condition has held, not the saved state.
                self.evaluator.move_wait(stream_id, 0)
            held_ms = timeline.held_ms(timeline.latest.time_us)
            age = age_ms(latest, now, just_arrived=False)
            self._observe(stream_id, timeline.latest, held_ms, age, is_past=True)

    async def _evaluate_event(self, event: Event, value: Value) -> None:
        """Add a new event to its timeline. A late one can only change how long the condition has held."""
        stream_id = event.stream_id
        now = self._clock.wall()
        time_us = time_of(event, now)
        # `epoch_us` is when the event arrived, so a live event is one that was not backdated.
        live = time_us >= event.epoch_us
        if stream_id not in self._timelines:
            # The past matters only for a duration, or if this event may not be the latest usable reading.
            if event.version and (self._for_ms or not live or self._condition.compare(value) is None):
                await self._rebuild_timeline(stream_id, event.version - 1)
            else:
                self._cache_timeline(stream_id, Timeline())
        timeline = self._timelines[stream_id]
        # If the clock was set back, this shifts the timeline too, so that new readings do not look late.
        timeline.follow_clock(time_us, now.epoch_us)
        # An event that was not backdated is the newest, so it ends an earlier problem even if the clock was set back.
        if live:
            self._doubts.unreadable.pop(stream_id, None)
        if (reading := self._reading(event, value, time_us, timeline)) is None:
            return
        held_ms = timeline.held_ms(time_us)
        since_us = timeline.since_us
        # `add` returns whether the reading is the newest so far.
        if timeline.add(reading):
            self._doubts.late.pop(stream_id, None)
            self._observe(stream_id, reading, held_ms, age_ms(event, now, just_arrived=self._started))
            return
        self._doubts.note_late(stream_id, self._now_ms())
        if timeline.since_us != since_us and timeline.latest is not None:
            self.evaluator.move_wait(stream_id, timeline.held_ms(timeline.latest.time_us))

    def _cache_timeline(self, stream_id: str, timeline: Timeline) -> None:
        if len(self._timelines) >= MAX_SUBJECTS:
            self._timelines.clear()  # timelines are rebuilt on demand
        self._timelines[stream_id] = timeline

    def _observe(
        self, stream_id: str, reading: Reading, held_ms: int, age: int, *, is_past: bool = False
    ) -> None:
        """Pass a reading to the evaluator. One that the scan has found is withheld while its sensor may be retired."""
        observation = Observation(
            stream_id, reading.holds, reading.message, self._now_ms(), None, held_ms, age
        )
        self._withheld.pop(stream_id, None)
        is_news = is_past and reading.holds and not self.evaluator.holds(stream_id)
        if is_news and self.sensors.may_be_retired(stream_id, scanning=True):
            self._withheld[stream_id] = observation
        else:
            self.evaluator.observe(observation)

    def _reading(self, event: Event, value: Value, time_us: int, timeline: Timeline) -> Reading | None:
        """Evaluate the condition for `value`, and note any doubt. Return None if the value says nothing about it."""
        if value is None:
            return None
        stream_id = event.stream_id
        wording = self.sensors.wording(stream_id, event.event_type, value)
        # The result is (whether the condition holds, message), or None if the value cannot be compared.
        compared = judge(self._condition, value, wording)
        problem = why_incomparable(value) if compared is None else None
        # A value is unusable if it is blank, a word in place of a number, out of its valid range, or a failure code.
        is_usable = compared is not None and self.sensors.accept(stream_id, value, time_us, wording)
        if compared is not None and not compared[0]:
            # The condition does not hold, but that is doubtful if the sensor has never announced such a state.
            problem = unannounced(self._condition, value, wording)
            # An unusable value can begin an incident, but not end one.
            if not is_usable:
                compared = None
                problem = f"is {short(str(value))}, which is not usable: check the sensor"
        order = (time_us, event.position)
        # A reading begins with its time and position, like `order`.
        is_latest = timeline.latest is None or timeline.latest[:2] < order
        self._doubts.note_value(stream_id, order, problem if is_latest else None)
        if compared is None:
            return None
        holds, message = compared
        if self._doubts.mismatch or self._doubts.stream_with_value is None:
            self._doubts.stream_with_value = stream_id
            self._doubts.mismatch = None if holds else mismatch(self._condition, value, wording)
        return Reading(time_us, event.position, holds, message)

    def is_explained_by(self, lost: Collection[str]) -> bool:
        """Return whether the loss of these sensors, given by their stream ids, explains `warning`."""
        return bool(lost) and self._warned_of in {*lost, ALL_STREAMS}
