"""Probes for the alarm conditions that depend on events: a field's value, and a stream's silence.

These probes use the time at which an event happened, which may be earlier than its arrival.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

from shoal.base.clock import WallReading
from shoal.errors import ShoalError, StreamNotFound, StreamTombstoned
from shoal.features.alarms.evaluation import (
    MAX_FIRING,
    MAX_SUBJECTS,
    SETTLE_MS,
    Evaluator,
    Observation,
    short,
)
from shoal.features.alarms.fields import Blank, Value
from shoal.features.alarms.probes import C, Probe, Sources, last_event, uptime_behind
from shoal.features.alarms.retirement import why_retired
from shoal.features.alarms.rules import SilentCondition, ValueCondition
from shoal.features.alarms.state import AlarmState
from shoal.features.alarms.timeline import UNDELAYED_US, Reading, Timeline, age_ms, time_of
from shoal.features.alarms.watched_sensors import WatchedSensors
from shoal.features.alarms.wording import judge, mismatch, unannounced
from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.encoding.names import DEVICE_REPORTS, SYSTEM_PREFIX
from shoal.model.time.timestamps import EARLIEST_US, duration
from shoal.store.common.pages import following
from shoal.types import NO_STREAM, Event, EventFilter, StreamsPage, timestamp

PAGE: Final = 200
FIRST_PAGE: Final = 4
REPLAYED_EVENTS: Final = 10_000
"""The maximum number of past events that an alarm reads from the whole store or from one stream."""
SEARCHED_EVENTS: Final = 1_000
"""How many of a stream's events an alarm searches, at most, to find the stream's latest value.

If the alarm names the stream explicitly, the larger limit `REPLAYED_EVENTS` applies.
"""
READ_COST: Final = 10
"""The fixed cost of one read from the store. The unit is the cost of decoding one event."""
SCAN_COST: Final = 5_000
"""The work budget of one poll for scanning streams. The unit is the cost of decoding one event."""
PAUSE_FACTOR: Final = 20
"""A probe for silent streams pauses after each check. The pause is the check's duration times this factor."""
QUIET_PAUSE_MS: Final = 30_000
"""The longest pause of a probe for silent streams while no stream is near its limit."""
LATE_WARNING_MS: Final = 600_000
"""Warn once a stream's readings have arrived out of order for this long. A device clock reset can cause that."""


class _EventProbe(Probe[C]):
    def __init__(
        self, condition: C, state: AlarmState, sources: Sources, stream: str | None, types: tuple[str, ...]
    ) -> None:
        super().__init__(condition, state, sources)
        self._for_ms = state.rule.for_ms
        self._page = min(PAGE, self._store.limits.page_events)
        system = (stream or "").startswith(SYSTEM_PREFIX)
        self._selection = EventFilter(types=types, stream_pattern=stream, system=system)
        self._started = False
        self._cost = 0

    async def _list_page(self, after: str | None) -> StreamsPage:
        pattern, system = self._selection.stream_pattern, self._selection.system
        return await self._store.streams.list_page(
            "", pattern, after, self._page, system=system, consistency="local"
        )

    async def _now(self) -> WallReading:
        """Return the current time, for computing the ages of events.

        When the alarm is first evaluated, the board's clock may not be set yet. The result is then no earlier than the
        arrival time of the store's newest event.
        """
        now = self._clock.wall()
        if now.quality != "unknown" or self._started:
            return now
        async with self._fields.reading:
            page = await self._store.streams.read_events(
                EventFilter(), None, 1, "backward", consistency="local"
            )
            return now._replace(epoch_us=max([now.epoch_us, *(event.epoch_us for event in page.events)]))

    async def _read_backward(
        self, stream_id: str, start: int | None, take: Callable[[Event], int | None], known: int = NO_STREAM
    ) -> None:
        """Read a stream backward, and pass each matching event to the callback `take`.

        The read starts at version `start`, or at the newest if that is None. It covers only versions above `known`.
        `take` returns a timestamp that says how far back to read, or None to stop.
        """
        types, since, position = self._selection.types, None, None
        count, read = min(FIRST_PAGE, self._page), 0
        while read < REPLAYED_EVENTS:
            async with self._fields.reading:
                if types and read >= PAGE:
                    # After `PAGE` events the search is still not done, so the wanted event types are probably rare in
                    # this stream. Switch to the index of event types, which is then faster.
                    selection = replace(self._selection, stream_pattern=stream_id, since=since)
                    events, position = await self._read_by_type(selection, position)
                    done = position is None
                else:
                    events, start = await self._read_stream(stream_id, start, count, since)
                    done, position = start is None, events[-1].position if events else position
                self._cost += READ_COST + len(events)
                for event in events:
                    # The stream id is used as a pattern, so a `*` or `?` in it can match other streams.
                    if event.stream_id != stream_id:
                        continue
                    if event.version <= known:
                        return
                    if event.lost or (types and event.event_type not in types):
                        continue
                    since_us = take(event)
                    # Stop once we have read as far back as the callback `take` asked for.
                    if since_us is None or event.epoch_us <= since_us:
                        return
                    if since_us > EARLIEST_US + UNDELAYED_US:
                        since = timestamp(since_us - UNDELAYED_US)
                count, read, events = min(4 * count, self._page), read + len(events), []
            if done:
                return
            # Yield to other tasks, because a read that is served from memory never yields.
            await asyncio.sleep(0)

    async def _read_stream(
        self, stream_id: str, start: int | None, count: int, since: str | None
    ) -> tuple[list[Event], int | None]:
        try:
            page = await self._store.streams.read_page(
                stream_id, start, count, "backward", since=since, consistency="local"
            )
        except (StreamNotFound, StreamTombstoned):  # the next poll reports the stream as deleted
            return [], None
        return page.events, page.next

    async def _read_by_type(
        self, selection: EventFilter, before: int | None
    ) -> tuple[list[Event], int | None]:
        page = await self._store.streams.read_events(
            selection, before, self._page, "backward", consistency="local"
        )
        return page.events, following(page, "backward")


@dataclass(slots=True)
class _Silence:
    """Tracks how long a stream has had no new events.

    The stream has been read up to `version`. At the time `seen_ms`, its latest event was `age_ms` old.
    """

    seen_ms: int
    age_ms: int = 0
    version: int = NO_STREAM
    began_us: int | None = None
    timeline: Timeline = field(default_factory=Timeline)
    awaited_ms: int | None = None
    """The uptime of its input from which the stream is awaited, while it shares that input's incident."""

    def lasted_ms(self, now_ms: int) -> int:
        unchanged_ms = now_ms - self.seen_ms
        return unchanged_ms + (self.age_ms if unchanged_ms >= SETTLE_MS else 0)


class SilenceProbe(_EventProbe[SilentCondition]):
    """Detects streams that receive no events, by comparing stream versions between polls."""

    def __init__(self, condition: SilentCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources, condition.stream, condition.types)
        # Pass a duration of 0, because this probe itself waits for `for_ms` before it reports a silent stream.
        self.evaluator = Evaluator(0, state.firing, overflow=state.overflow)
        self._fired_at = {name: incident.version for name, incident in state.firing.items()}
        shared = {name for name, version in self._fired_at.items() if version is None} - {condition.stream}
        self._inputs: dict[str, str | None] = dict.fromkeys(shared)
        """The inputs whose overdue streams share an incident, each with one of them unless it was inherited."""
        self._scanned_ms = 0
        self._index = DescriptionIndex((), {})
        self._retired: set[str] = set()
        self._silences: dict[str, _Silence] = {}
        self._versions: dict[str, int] | None = None
        self._listed_at: tuple[int, int] | None = None
        self._quiet_pause_ms = 0
        self._unmatched_since_ms = self._stored_since_ms.get(condition.stream)
        self._what = short(f"{' or '.join(condition.types)} event" if condition.types else "event")

    @property
    def waiting_since_ms(self) -> dict[str, int]:
        """Map the pattern to the time at which it matched no stream, unless an event has counted since."""
        return {} if self._unmatched_since_ms is None else {self._condition.stream: self._unmatched_since_ms}

    def backdate(self, first_check_ms: int) -> None:
        now_ms, now_us = self._now_ms(), self._clock.wall().epoch_us
        for silence in self._silences.values():
            if silence.seen_ms <= first_check_ms and silence.began_us is not None:
                since_ms = now_ms - (now_us - silence.began_us) // 1_000
                silence.age_ms = max(silence.age_ms, silence.seen_ms - since_ms)
        if self._unmatched_since_ms is not None and self._unmatched_since_ms <= first_check_ms:
            self._unmatched_since_ms = min([self._unmatched_since_ms, *self._stored_waits().values()])

    async def poll(self) -> None:
        pattern, began_ms = self._condition.stream, self._now_ms()
        # Listing the streams wakes another thread, so an unchanged store is not asked again.
        if (changes := (self._store.head, self._store.deletes)) != self._listed_at:
            self._versions, self._listed_at = await self._list(), changes
        if (versions := self._versions) is None:
            self._observe_now(pattern, f"matches more than {MAX_SUBJECTS:,} streams: narrow it", holds=True)
            return
        self._silences = {name: each for name, each in self._silences.items() if name in versions}
        for stream_id, version in versions.items():
            if stream_id not in self._silences or version != self._silences[stream_id].version:
                await self._check(stream_id, version)
        if not self._started:
            self._scanned_ms = self._now_ms()
        await self._report_overdue(began_ms)
        counted = any(each.timeline.latest for each in self._silences.values())
        self.warning = None if counted else f"{short(pattern)} has had no {self._what} that this alarm counts"
        if not versions:
            # No stream matches, so the pattern may be misspelt. Warn now, and fire the alarm if this lasts for
            # `_for_ms`.
            self.warning = f"no stream matches {short(pattern)}"
            if self._unmatched_since_ms is None:
                self._unmatched_since_ms = began_ms
        elif counted or self._unmatched_since_ms is None:  # a stream with only a crash does not end the wait
            self._unmatched_since_ms = None
            if pattern not in versions:
                self._observe_now(pattern, "matches streams now", holds=False)
        since_ms, is_reported = self._unmatched_since_ms, versions and self.evaluator.holding
        if since_ms is not None and not is_reported and self._is_overdue(began_ms - since_ms):
            for subject, version in (versions or {pattern: NO_STREAM}).items():
                if subject not in self._retired:
                    await self._report_silence(subject, version)
        self._clear_all_but({*versions, *self._inputs, pattern}, "was deleted")
        if self._started:
            self._quiet_pause_ms = self._quiet_ms()
            pause_ms = max(self._quiet_pause_ms, (self._now_ms() - began_ms) * PAUSE_FACTOR)
            self.interval_s = max(Probe.interval_s, pause_ms / 1000)
        self._started = True

    async def _report_overdue(self, now_ms: int) -> None:
        behind: dict[str, list[str]] = {}
        self._retired.clear()
        for stream_id, silence in self._silences.items():
            if (silent_ms := silence.lasted_ms(now_ms)) < self._for_ms:
                continue
            is_single = stream_id == self._condition.stream
            if not is_single and (why := await self._why_retired(stream_id)):
                self._retired.add(stream_id)
                if self.evaluator.holds(stream_id):
                    self.evaluator.forget(stream_id, f"{await self._title(stream_id)} {why}")
            elif not self.evaluator.holds(stream_id):
                is_overdue = self._is_overdue(silent_ms)
                source = None if is_single else await self._input_to_blame(stream_id, silence)
                if source and (is_overdue or source in self._inputs):  # an outage's grace ends no incident
                    behind.setdefault(source, []).append(stream_id)
                elif is_overdue:
                    await self._report_silence(stream_id, silence.version)
        await self._report_inputs(behind, now_ms)

    async def _why_retired(self, stream_id: str) -> str | None:
        with suppress(ShoalError):  # silences must still be reported
            self._index = await self._store.descriptions.index()
        why = why_retired(self._index, stream_id, "silent", self._silences.__contains__)
        last = await last_event(self._store, stream_id) if why and self._condition.types else None
        sends_others = last and age_ms(last, self._clock.wall(), just_arrived=False) < self._for_ms
        return None if sends_others else why

    async def _input_to_blame(self, stream_id: str, silence: _Silence) -> str | None:
        """Return the input whose incident an overdue stream shares, until that has been connected for `for_ms`."""
        uptime = await uptime_behind(self._store, self._members, stream_id)
        if uptime is None or uptime.interrupted_ms is None:
            return None
        blamed = (each for each in uptime.route if each == uptime.disconnected or each in self._inputs)
        if (source := next(blamed, None)) is None:
            return None
        # Further interruptions only pause the wait. It begins again if the input was replaced.
        if silence.awaited_ms is None or silence.awaited_ms > uptime.interrupted_ms:
            silence.awaited_ms = uptime.interrupted_ms
        return source if uptime.total_ms - silence.awaited_ms < self._for_ms else None

    async def _report_inputs(self, behind: dict[str, list[str]], now_ms: int) -> None:
        for source, (first, *others) in behind.items():
            self._inputs[source] = first
            who = await self._title(first) + (f" and {len(others):,} more have" if others else " has")
            message = (
                f"{who} had no {self._what} for {duration(self._for_ms)}, because {source} was disconnected"
            )
            self.evaluator.observe(Observation(source, holds=True, message=message, at_ms=now_ms))
        # A new leader does not know at once which streams are overdue, least of all without a clock.
        unsure_ms = SETTLE_MS + (self._for_ms if self._clock.wall().quality == "unknown" else 0)
        for source in self._inputs.keys() - behind.keys():
            if (witness := self._inputs[source]) is None and now_ms - self._scanned_ms < unsure_ms:
                continue
            del self._inputs[source]
            uptime = await uptime_behind(self._store, self._members, witness) if witness else None
            is_back = uptime is not None and not uptime.disconnected
            self._observe_now(
                source, "is connected again" if is_back else "no longer keeps a stream silent", holds=False
            )

    def _is_overdue(self, silent_ms: int) -> bool:
        if silent_ms < self._for_ms:
            return False
        return not (self._outages and self._outages.grace_left_ms(silent_ms, self._for_ms))

    def _quiet_ms(self) -> int:
        """Return how long the next poll can wait, because no known stream can reach the limit before then."""
        if self.warning or self.evaluator.holding or self._clock.wall().quality == "unknown":
            return 0
        now_ms = self._now_ms()
        in_use = (each for name, each in self._silences.items() if name not in self._retired)
        longest_ms = max((now_ms - each.seen_ms + each.age_ms for each in in_use), default=0)
        return max(0, min(self._for_ms - longest_ms, self._for_ms // 100, QUIET_PAUSE_MS))

    async def _check(self, stream_id: str, version: int) -> None:
        """Restart a stream's silence timer if a new event has a later timestamp than all earlier events."""
        silence, now = self._silences.get(stream_id) or _Silence(self._now_ms()), await self._now()
        newest: Event | None = None
        newest_us = EARLIEST_US

        def take(event: Event) -> int | None:
            nonlocal newest, newest_us
            counts = self._condition.types or event.event_type not in DEVICE_REPORTS
            if counts and (newest is None or time_of(event, now) > newest_us):
                newest, newest_us = event, time_of(event, now)
            return newest_us

        await self._read_backward(stream_id, version, take, silence.version)
        if newest is None:
            if stream_id not in self._silences:
                silence.age_ms = await self._stream_age_ms(stream_id)
        else:
            silence.timeline.follow_clock(newest_us, now.epoch_us)
            if silence.timeline.add(Reading(newest_us, newest.position, holds=False)):
                # The event has come during the last pause, even if the clock has jumped since.
                unnoticed_ms = min(self._quiet_pause_ms, max(0, now.epoch_us - newest.epoch_us) // 1_000)
                silence.seen_ms, silence.began_us = self._now_ms() - unnoticed_ms, newest.epoch_us
                silence.age_ms = age_ms(newest, now, just_arrived=self._started)
                silence.awaited_ms = None
                # `fired_at` is the stream's version if the alarm was firing before a restart. Only a later event may
                # clear the alarm, because a clock change can make an old event look recent.
                fired_at = self._fired_at.get(stream_id)
                if silence.age_ms < self._for_ms and (fired_at is None or newest.version > fired_at):
                    await self._report_end(stream_id)
        self._fired_at.pop(stream_id, None)
        silence.version = version
        self._silences[stream_id] = silence

    async def _stream_age_ms(self, stream_id: str) -> int:
        try:
            page = await self._store.streams.read_page(stream_id, None, 1, consistency="local")
        except (StreamNotFound, StreamTombstoned):  # the next poll reports the stream as deleted
            return 0
        return max(
            (age_ms(event, self._clock.wall(), just_arrived=False) for event in page.events), default=0
        )

    async def _report_end(self, stream_id: str) -> None:
        if self.evaluator.holds(stream_id):
            message = f"{await self._title(stream_id)} gets events again"
            self.evaluator.observe(Observation(stream_id, holds=False, message=message, at_ms=self._now_ms()))

    async def _report_silence(self, subject: str, version: int) -> None:
        if self.evaluator.holds(subject):
            return
        name = short(subject) if version == NO_STREAM else await self._title(subject)
        message = f"{name} has had no {self._what} for {duration(self._for_ms)}"
        self.evaluator.observe(
            Observation(subject, holds=True, message=message, at_ms=self._now_ms(), version=version)
        )

    async def _list(self) -> dict[str, int] | None:
        """Map each matching stream to its version. Return None if more than `MAX_SUBJECTS` streams match."""
        found: dict[str, int] = {}
        after = None
        while True:
            page = await self._list_page(after)
            found |= {stream.stream_id: stream.version for stream in page.streams}
            if len(found) > MAX_SUBJECTS:
                return None
            if (after := page.next) is None:
                # Skip the `board-*-minutes` streams. They get only one summary per minute, and a board's outage is
                # already reported for its main stream.
                summaries = {f"{name}-minutes" for name in found if name.startswith("board-")}
                return {name: version for name, version in found.items() if name not in summaries}


class ValueProbe(_EventProbe[ValueCondition]):
    """Checks a field's value in every new matching event, so that no spike is missed.

    When it starts, the probe also reads the latest value of every matching stream. That work is spread over several
    polls.
    """

    def __init__(self, condition: ValueCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources, condition.stream, condition.types)
        self.position = max(state.position, self._store.head - REPLAYED_EVENTS)
        self._unscanned = [*state.firing, *state.pending]
        self._searched_deeply = {*self._unscanned, condition.stream}
        self._scan_after: str | None = ""
        """The stream id after which the scan of all streams continues, or None once the scan has read every page."""
        self.scanning = True
        self._timelines: dict[str, Timeline] = {}
        self._has_events = False
        self._stream_with_value: str | None = None
        self._mismatch: str | None = None
        """A warning, set as long as nothing shows that the field can meet the condition."""
        self._searched_for_text: set[str] = set()
        self._unreadable: dict[str, tuple[tuple[int, int], str]] = {}
        """Maps each stream whose latest value says nothing about the condition to ((time, position), problem)."""
        self._late_ms: dict[str, tuple[int, int]] = {}
        """For each stream whose readings keep arriving late: when the first and the latest late reading came."""
        self._deletes: int | None = None
        self._withheld: dict[str, Observation] = {}
        """The last readings of streams that meet the condition, but may be retired. They count if that changes."""
        self.sensors = WatchedSensors(condition, state, sources)

    async def poll(self) -> None:
        if (reworded := await self.sensors.reworded()) and self._condition.equals is not None:
            # A word may now stand for the state that a stream is already in.
            for stream_id in reworded:
                self._timelines.pop(stream_id, None)
            if self._stream_with_value in reworded:
                self._stream_with_value, self._searched_for_text = None, set()
            self._unscanned += sorted(reworded)
            self.scanning = True
        if (deletes := self._store.deletes) != self._deletes:
            await self._forget_deleted_streams()
            self._deletes = deletes
        await self._continue_scan()
        await self._read_new_events()
        await self._follow_retirements()
        if self._mismatch and self._stream_with_value:
            await self._search_for_text(self._stream_with_value)
        self._started = True
        self.warning = self._warning()

    async def _follow_retirements(self) -> None:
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
            nonlocal remaining
            remaining -= 1
            value = self._fields.value(event, self._condition.field)
            if isinstance(value, str) and value == self._condition.equals:
                self._mismatch = None
            return EARLIEST_US if remaining and self._mismatch else None

        await self._read_backward(stream_id, None, take)
        self._searched_for_text.add(stream_id)

    async def _forget_deleted_streams(self) -> None:
        # A stream may have been deleted and recreated, so rebuild its timeline when needed.
        self._timelines.clear()
        followed = {*self.evaluator.holding, *self._withheld, *self._unreadable, *self._late_ms}
        for stream_id in filter(None, {*followed, self._stream_with_value}):
            if not await self._store.streams.exists(stream_id, consistency="local"):
                self._observe_now(stream_id, "was deleted", holds=False)
                self._withheld.pop(stream_id, None)
                self._unreadable.pop(stream_id, None)
                self._late_ms.pop(stream_id, None)
                # The deleted stream was our evidence that some stream has the alarm's field. Scan for another stream
                # that has the field.
                if stream_id == self._stream_with_value:
                    self._stream_with_value, self._mismatch, self._has_events = None, None, False
                    self._scan_after, self.scanning = "", True

    async def _continue_scan(self) -> None:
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
        head, after = self._store.head, self.position
        batch: list[tuple[Event, Value]] = []
        while after < head:
            events, after = await self._read_values(after)
            await self.sensors.follow_names()  # one of the events may be the first of a namesake
            for event, value in events:
                if batch and self._ends_batch(batch[-1][0], event, len(batch)):
                    await self._evaluate_batch(batch)
                batch.append((event, value))
            await asyncio.sleep(0)  # yield to other tasks, which a read served from memory never does
        await self._evaluate_batch(batch)
        self.position = after

    def _ends_batch(self, last: Event, event: Event, size: int) -> bool:
        if 0 <= event.epoch_us - last.epoch_us <= event.position - last.position:  # same append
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
        async with self._fields.reading:
            page = await self._store.streams.read_events(
                self._selection, after, self._page, consistency="local"
            )
            found: list[tuple[Event, Value]] = [
                (event, value) for event in page.events if (value := self._value(event)) is not None
            ]
            for event, _ in found:
                event.data_raw, event.metadata_raw = b"", None
            return found, page.next

    def _value(self, event: Event) -> Value:
        if event.lost:  # a placeholder is selected whatever the type, and is not a sign of a misspelt field
            return None
        self._has_events = True
        if (value := self._fields.value(event, self._condition.field)) not in {None, ()}:
            self.sensors.add(event)
        self.sensors.heard(event.stream_id)
        return value

    async def _rebuild_timeline(self, stream_id: str, start: int | None) -> None:
        """Rebuild the record of how long a stream has met the alarm's condition, by reading its past events.

        Events after `self.position` are ignored. Only the latest reading is passed on for evaluation.
        """
        timeline, now = Timeline(), await self._now()
        latest: Event | None = None
        remaining = REPLAYED_EVENTS if stream_id in self._searched_deeply else SEARCHED_EVENTS

        def take(event: Event) -> int | None:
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
            long_enough = timeline.held_ms(timeline.latest.time_us) >= self._for_ms
            return timeline.since_us if long_enough else timeline.cleared_us

        await self._read_backward(stream_id, start, take)
        if not remaining:  # the sensor may have failed before all these events
            self.sensors.consider(stream_id)
        self._cache_timeline(stream_id, timeline)
        if latest is not None and timeline.latest is not None:
            if timeline.cleared_us > EARLIEST_US:
                self.evaluator.move_wait(stream_id, 0)
            held_ms = timeline.held_ms(timeline.latest.time_us)
            age = age_ms(latest, now, just_arrived=False)
            self._observe(stream_id, timeline.latest, held_ms, age, is_past=True)

    async def _evaluate_event(self, event: Event, value: Value) -> None:
        stream_id, now = event.stream_id, self._clock.wall()
        time_us = time_of(event, now)
        live = time_us >= event.epoch_us
        if stream_id not in self._timelines:
            if event.version and (self._for_ms or not live or self._condition.compare(value) is None):
                await self._rebuild_timeline(stream_id, event.version - 1)
            else:
                self._cache_timeline(stream_id, Timeline())
        timeline = self._timelines[stream_id]
        timeline.follow_clock(time_us, now.epoch_us)
        # An event that was not backdated counts as the newest reading, even if the clock was set back.
        if live:
            self._unreadable.pop(stream_id, None)
        if (reading := self._reading(event, value, time_us, timeline)) is None:
            return
        held_ms, since_us = timeline.held_ms(time_us), timeline.since_us
        if timeline.add(reading):
            self._late_ms.pop(stream_id, None)
            self._observe(stream_id, reading, held_ms, age_ms(event, now, just_arrived=self._started))
            return
        if stream_id in self._late_ms or len(self._late_ms) < MAX_FIRING:
            now_ms = self._now_ms()
            self._late_ms[stream_id] = self._late_ms.get(stream_id, (now_ms, now_ms))[0], now_ms
        if timeline.since_us != since_us and timeline.latest is not None:
            self.evaluator.move_wait(stream_id, timeline.held_ms(timeline.latest.time_us))

    def _cache_timeline(self, stream_id: str, timeline: Timeline) -> None:
        if len(self._timelines) >= MAX_SUBJECTS:
            self._timelines.clear()  # timelines are rebuilt on demand
        self._timelines[stream_id] = timeline

    def _observe(
        self, stream_id: str, reading: Reading, held_ms: int, age: int, *, is_past: bool = False
    ) -> None:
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
        """Evaluate the alarm's condition for `value`.

        Return None if `value` is missing or cannot be compared. `_unreadable` tracks the streams whose latest value
        cannot be compared, or is none of the sensor's states.
        """
        if value is None:
            return None
        stream_id, order = event.stream_id, (time_us, event.position)
        if stream_id in self._unreadable and self._unreadable[stream_id][0] < order:
            del self._unreadable[stream_id]
        wording = self.sensors.wording(stream_id, event.event_type, value)
        compared = judge(self._condition, value, wording)
        problem = _incomparable(value) if compared is None else None
        is_usable = compared is not None and self.sensors.accept(stream_id, value, time_us, wording)
        if compared is not None and not compared[0]:
            problem = unannounced(self._condition, value, wording)
            # An unusable value can begin an incident, but not end one.
            if not is_usable:
                compared, problem = None, f"is {short(str(value))}, which is not usable: check the sensor"
        if problem:
            is_latest = timeline.latest is None or timeline.latest[:2] < order
            if is_latest and len(self._unreadable) < MAX_SUBJECTS:
                self._unreadable.setdefault(stream_id, (order, problem))
        if compared is None:
            return None
        holds, message = compared
        if self._mismatch or self._stream_with_value is None:
            self._stream_with_value = stream_id
            self._mismatch = None if holds else mismatch(self._condition, value, wording)
        return Reading(time_us, event.position, holds, message)

    def _warning(self) -> str | None:
        name = short(self._condition.field)
        if self.scanning:
            return "has not checked all streams yet"
        if self._unreadable:
            stream_id, (_, problem) = next(iter(self._unreadable.items()))
            return f"has {'' if self._stream_with_value else 'seen '}no value: {name} in {short(stream_id)} {problem}"
        for stream_id, (first_ms, last_ms) in self._late_ms.items():
            if last_ms - first_ms >= LATE_WARNING_MS:
                return f"ignores readings in {short(stream_id)} dated before the latest reading: check their clock"
        if self._stream_with_value:
            return self._mismatch
        if self._has_events:
            return f"has seen no value: no recent event has the field {name}; check its spelling"
        return "has seen no value: no event matches yet"


def _incomparable(value: Value) -> str:
    if isinstance(value, str):
        shown = short(msgspec.json.encode(value).decode())
        return f"is {shown}, which is not a number: use `equals` to compare strings"
    if isinstance(value, Blank):
        return "is null, as when a sensor reports nan: check the sensor"
    if isinstance(value, int | float):
        return "is not a finite number: check the sensor"
    return "is not a single value: choose one of its nested fields"
