"""Probes for conditions about events: values and silence. They use the time at which an event happened."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

from shoal.alarms.evaluation import MAX_FIRING, MAX_SUBJECTS, SETTLE_MS, Evaluator, Observation, short
from shoal.alarms.fields import Value
from shoal.alarms.probes import C, Probe, Sources
from shoal.alarms.rules import SilentCondition, ValueCondition, duration
from shoal.alarms.state import AlarmState
from shoal.alarms.timeline import PROMPT_US, Reading, Timeline, age_ms, time_of
from shoal.base.clock import WallReading
from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.reads.series import number_in
from shoal.model.time.timestamps import EARLIEST_US
from shoal.store.common.pages import following
from shoal.types import NO_STREAM, Direction, Event, EventFilter, timestamp

PAGE: Final = 200
FIRST_PAGE: Final = 4
REPLAYED_EVENTS: Final = 10_000
"""How many events a probe goes back at most: in the store for what was not evaluated yet, and in one stream."""
PAUSE_FACTOR: Final = 20
"""An alarm about silence pauses this many times as long as it took to check its streams."""
LATE_WARNING_MS: Final = 600_000
"""A stream that gets only outdated readings for this long probably has a clock that was reset."""
RESTART_REPORTS: Final = frozenset(
    f"device.{name}"
    for name in (
        *("booted", "crashed", "boot_error"),
        *("update_trying", "update_delayed", "update_failed", "update_refused", "updated"),
    )
)
"""What a microcontroller reports when it restarts. It does so even if its sensor is dead."""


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

    async def _now(self) -> WallReading:
        """The time for the age of stored events. A clock that is not set counts as far as the store's last event."""
        now = self._clock.wall()
        if now.quality != "unknown" or self._started:
            return now
        async with self._fields.reading:
            page = await self._store.streams.read_events(
                EventFilter(), None, 1, "backward", consistency="local"
            )
            return now._replace(epoch_us=max([now.epoch_us, *(event.epoch_us for event in page.events)]))

    async def _recall(
        self, stream_id: str, start: int | None, take: Callable[[Event], int | None], known: int = NO_STREAM
    ) -> None:
        """Give `take` the matching events of a stream, going back from the version `start`, or from its end.

        It returns the time before which events cannot change its result, or None if no further event can. Versions up
        to `known` are left out.
        """
        types, since, position = self._selection.types, None, None
        count, read = min(FIRST_PAGE, self._page), 0
        while read < REPLAYED_EVENTS:
            async with self._fields.reading:
                if (
                    types and read >= PAGE
                ):  # the type is rare in this stream, so its own index is the better one
                    selection = replace(self._selection, stream_pattern=stream_id, since=since)
                    events, position = await self._read_by_type(selection, position)
                    done = position is None
                else:
                    events, start = await self._read_stream(stream_id, start, count, since)
                    done, position = start is None, events[-1].position if events else position
                for event in events:
                    if event.stream_id != stream_id:  # an id may contain wildcards
                        continue
                    if event.version <= known:
                        return
                    if types and event.event_type not in types:
                        continue
                    since_us = take(event)
                    if since_us is None or event.epoch_us <= since_us:  # nothing happens after it arrives
                        return
                    if since_us > EARLIEST_US + PROMPT_US:
                        since = timestamp(since_us - PROMPT_US)
                count, read, events = min(4 * count, self._page), read + len(events), []
            if done:
                return
            await asyncio.sleep(0)  # a read from memory does not let other tasks run

    async def _read_stream(
        self, stream_id: str, start: int | None, count: int, since: str | None
    ) -> tuple[list[Event], int | None]:
        try:
            page = await self._store.streams.read_page(
                stream_id, start, count, "backward", since=since, consistency="local"
            )
        except (StreamNotFound, StreamTombstoned):  # the next check reports that it was deleted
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
    """At `seen_ms`, the latest event of a stream was `age_ms` old. The stream was read up to `version`."""

    seen_ms: int
    age_ms: int = 0
    version: int = NO_STREAM
    began_us: int | None = None
    timeline: Timeline = field(default_factory=Timeline)

    def lasted_ms(self, now_ms: int) -> int:
        unchanged_ms = now_ms - self.seen_ms
        return unchanged_ms + (self.age_ms if unchanged_ms >= SETTLE_MS else 0)


class SilenceProbe(_EventProbe[SilentCondition]):
    """Compares the versions of streams from check to check, and reads only the end of those that have changed."""

    def __init__(self, condition: SilentCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources, condition.stream, condition.types)
        self.judge = Evaluator(
            0, state.firing, overflow=state.overflow
        )  # a stream is silent only after `for_ms`
        self._fired_at = {name: incident.version for name, incident in state.firing.items()}
        self._silences: dict[str, _Silence] = {}
        self._unmatched_since_ms = self._stored_since_ms.get(condition.stream)
        what = f"{' or '.join(condition.types)} event" if condition.types else "event"
        self._nothing = f"has had no {short(what)}"

    @property
    def waiting_since_ms(self) -> dict[str, int]:
        """The wait of a stream is known from its events, so only that of a pattern without streams is stored."""
        return {} if self._unmatched_since_ms is None else {self._condition.stream: self._unmatched_since_ms}

    def backdate(self, first_check_ms: int) -> None:
        """See Probe."""
        now_ms, now_us = self._now_ms(), self._clock.wall().epoch_us
        for silence in self._silences.values():
            if silence.seen_ms <= first_check_ms and silence.began_us is not None:
                since_ms = now_ms - (now_us - silence.began_us) // 1_000
                silence.age_ms = max(silence.age_ms, silence.seen_ms - since_ms)
        if self._unmatched_since_ms is not None and self._unmatched_since_ms <= first_check_ms:
            self._unmatched_since_ms = min([self._unmatched_since_ms, *self._stored_waits().values()])

    async def poll(self) -> None:
        pattern, began_ms = self._condition.stream, self._now_ms()
        versions = await self._list(pattern)
        if versions is None:
            self._tell(pattern, f"matches more than {MAX_SUBJECTS:,} streams: narrow it", holds=True)
            return
        self._silences = {name: each for name, each in self._silences.items() if name in versions}
        for stream_id, version in versions.items():
            if stream_id not in self._silences or version != self._silences[stream_id].version:
                await self._check(stream_id, version)
            if self._silences[stream_id].lasted_ms(began_ms) >= self._for_ms:
                self._report(stream_id, version)
        if self._started:
            self.interval_s = max(Probe.interval_s, (self._now_ms() - began_ms) * PAUSE_FACTOR / 1000)
        self._started = True
        if versions:
            counted = any(each.timeline.latest for each in self._silences.values())
            self.warning = None if counted else f"{short(pattern)} {self._nothing} that counts"
            self._unmatched_since_ms = None
            if pattern not in versions:
                self._tell(pattern, "matches streams now", holds=False)
        else:  # The pattern itself is silent. Otherwise nobody would notice a misspelt one.
            self.warning = f"no stream matches {short(pattern)}"
            if self._unmatched_since_ms is None:
                self._unmatched_since_ms = began_ms
            if began_ms - self._unmatched_since_ms >= self._for_ms:
                self._report(pattern, NO_STREAM)
        self._clear_all_but(versions or [pattern], "was deleted")

    async def _check(self, stream_id: str, version: int) -> None:
        """Begin the wait again if the stream has a new event that did not happen before an earlier one."""
        silence, now = self._silences.get(stream_id) or _Silence(self._now_ms()), await self._now()
        newest: Event | None = None
        newest_us = EARLIEST_US

        def take(event: Event) -> int | None:
            nonlocal newest, newest_us
            counts = self._condition.types or event.event_type not in RESTART_REPORTS
            if counts and (newest is None or time_of(event, now) > newest_us):
                newest, newest_us = event, time_of(event, now)
            return newest_us

        await self._recall(stream_id, version, take, silence.version)
        if newest is None:
            if stream_id not in self._silences:
                silence.age_ms = await self._stream_age_ms(stream_id)
        else:
            silence.timeline.follow_clock(newest_us, now.epoch_us)
            if silence.timeline.add(Reading(newest_us, newest.position, holds=False)):
                silence.seen_ms, silence.began_us = self._now_ms(), newest.epoch_us
                silence.age_ms = age_ms(newest, now, just_arrived=self._started)
                # Whatever the clock says, a stream that fired before a restart needs a new event.
                fired_at = self._fired_at.get(stream_id)
                if silence.age_ms < self._for_ms and (fired_at is None or newest.version > fired_at):
                    self._tell(stream_id, "gets events again", holds=False)
        self._fired_at.pop(stream_id, None)
        silence.version = version
        self._silences[stream_id] = silence

    async def _stream_age_ms(self, stream_id: str) -> int:
        try:
            page = await self._store.streams.read_page(stream_id, None, 1, consistency="local")
        except (StreamNotFound, StreamTombstoned):  # the next check reports that it was deleted
            return 0
        return max(
            (age_ms(event, self._clock.wall(), just_arrived=False) for event in page.events), default=0
        )

    def _report(self, subject: str, version: int) -> None:
        message = f"{short(subject)} {self._nothing} for {duration(self._for_ms)}"
        self.judge.observe(
            Observation(subject, holds=True, message=message, at_ms=self._now_ms(), version=version)
        )

    async def _list(self, pattern: str) -> dict[str, int] | None:
        """The versions of the streams that match; None if they are too many."""
        found: dict[str, int] = {}
        after = None
        while True:
            page = await self._store.streams.list_page(
                "", pattern, after, self._page, system=self._selection.system, consistency="local"
            )
            found |= {stream.stream_id: stream.version for stream in page.streams}
            if len(found) > MAX_SUBJECTS:
                return None
            if (after := page.next) is None:
                # The summaries of a board are silent for a minute at a time, and would report each outage twice.
                summaries = {f"{name}-minutes" for name in found if name.startswith("board-")}
                return {name: version for name, version in found.items() if name not in summaries}


class ValueProbe(_EventProbe[ValueCondition]):
    """Reads every new event that matches, so that it misses no spike."""

    def __init__(self, condition: ValueCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources, condition.stream, condition.types)
        self.position = max(state.position, self._store.head - REPLAYED_EVENTS)
        self._stored = [*state.firing, *state.pending]
        self._timelines: dict[str, Timeline] = {}
        self._has_events = self._has_values = False
        self._unreadable: dict[str, Value] = {}
        self._late_ms: dict[str, tuple[int, int]] = {}
        """When the first and the last outdated reading arrived, for streams that have had no other since."""
        self._recalled = False
        self._deletes: int | None = None

    async def poll(self) -> None:
        if not self._recalled:
            await self._find_present_values()
            self._recalled = True
        head = self._store.head
        while self.position < head:
            events, after = await self._read(self.position, "forward")
            for event, value in events:
                await self._take(event, value)
                self.position = event.position
            self.position = after
            await asyncio.sleep(0)  # a read from memory does not let other tasks run
        self._started = True
        if (deletes := self._store.deletes) != self._deletes:
            for stream_id in {*self.judge.holding, *self._unreadable, *self._late_ms}:
                if not await self._store.streams.exists(stream_id, consistency="local"):
                    self._tell(stream_id, "was deleted", holds=False)
                    self._unreadable.pop(stream_id, None)
                    self._late_ms.pop(stream_id, None)
            if self._deletes is not None:  # a stream may have been created again; the others are recalled
                self._timelines.clear()
            self._deletes = deletes
        self.warning = self._warning()

    async def _read(self, at: int, direction: Direction) -> tuple[list[tuple[Event, Value]], int]:
        """A page of events without their payloads but with the field's value, and where the next page begins."""
        async with self._fields.reading:
            page = await self._store.streams.read_events(
                self._selection, at, self._page, direction, consistency="local"
            )
            self._has_events |= bool(page.events)
            values = [self._value(event) for event in page.events]
            for event in page.events:
                event.data_raw, event.metadata_raw = b"", None
            return [*zip(page.events, values, strict=True)], page.next

    def _value(self, event: Event) -> Value:
        return self._fields.value(event, self._condition.field)

    async def _find_present_values(self) -> None:
        """Begin with the streams that were stored, that are in the last page of events, or that the rule names."""
        events, _ = await self._read(self.position + 1, "backward")
        streams = list(self._stored)
        for event, value in reversed(events):
            self._note(event.stream_id, value)
            if value is not None:
                streams.append(event.stream_id)
        if (pattern := self._condition.stream) is not None:
            streams += await self._store.streams.list_streams(
                "", pattern, None, PAGE, system=self._selection.system, consistency="local"
            )
        for stream_id in dict.fromkeys(streams):
            await self._recall_timeline(stream_id, None)

    async def _recall_timeline(self, stream_id: str, start: int | None) -> None:
        """Rebuild a timeline from the events up to `position`. Only its latest reading is evaluated."""
        timeline, now = Timeline(), await self._now()
        latest: Event | None = None
        without_value = 0

        def take(event: Event) -> int | None:
            nonlocal latest, without_value
            if event.position > self.position:
                return EARLIEST_US
            reading = self._reading(event, self._value(event), time_of(event, now))
            if reading is None:
                without_value += 1
            elif timeline.add(reading):
                latest = event
            if timeline.latest is None:
                return EARLIEST_US if without_value < PAGE else None
            if not self._for_ms:
                return timeline.latest.time_us
            long_enough = timeline.held_ms(timeline.latest.time_us) >= self._for_ms
            return timeline.since_us if long_enough else timeline.cleared_us

        await self._recall(stream_id, start, take)
        self._keep(stream_id, timeline)
        if latest is not None and timeline.latest is not None:
            if timeline.cleared_us > EARLIEST_US:
                self.judge.move_wait(stream_id, 0)
            held_ms = timeline.held_ms(timeline.latest.time_us)
            self._observe(stream_id, timeline.latest, held_ms, age_ms(latest, now, just_arrived=False))

    async def _take(self, event: Event, value: Value) -> None:
        stream_id, now = event.stream_id, self._clock.wall()
        self._note(stream_id, value)
        reading = self._reading(event, value, time_of(event, now))
        if reading is None:
            return
        if stream_id not in self._timelines:
            if event.version and (reading.time_us < event.epoch_us or self._for_ms):
                await self._recall_timeline(stream_id, event.version - 1)
            else:
                self._keep(stream_id, Timeline())
        timeline = self._timelines[stream_id]
        timeline.follow_clock(reading.time_us, now.epoch_us)
        held_ms, since_us = timeline.held_ms(reading.time_us), timeline.since_us
        if timeline.add(reading):
            self._late_ms.pop(stream_id, None)
            self._observe(stream_id, reading, held_ms, age_ms(event, now, just_arrived=self._started))
            return
        if stream_id in self._late_ms or len(self._late_ms) < MAX_FIRING:
            now_ms = self._now_ms()
            self._late_ms[stream_id] = self._late_ms.get(stream_id, (now_ms, now_ms))[0], now_ms
        if timeline.since_us != since_us and timeline.latest is not None:
            self.judge.move_wait(stream_id, timeline.held_ms(timeline.latest.time_us))

    def _keep(self, stream_id: str, timeline: Timeline) -> None:
        if len(self._timelines) >= MAX_SUBJECTS:
            self._timelines.clear()  # they are recalled when they are needed
        self._timelines[stream_id] = timeline

    def _observe(self, stream_id: str, reading: Reading, held_ms: int, age: int) -> None:
        self.judge.observe(
            Observation(stream_id, reading.holds, reading.message, self._now_ms(), None, held_ms, age)
        )

    def _reading(self, event: Event, value: Value, time_us: int) -> Reading | None:
        """None if the value cannot be compared."""
        if (compared := self._condition.compare(value)) is None:
            return None
        self._has_values = True
        holds, text = compared
        message = f"{short(self._condition.field)} in {short(event.stream_id)} is {short(text)}"
        return Reading(time_us, event.position, holds, message)

    def _note(self, stream_id: str, value: Value) -> None:
        """Remember the streams whose last value cannot be compared, such as the text `unavailable`."""
        if value is None:
            return
        if value != () and (self._condition.equals is not None or number_in(value) is not None):
            self._unreadable.pop(stream_id, None)
        elif stream_id in self._unreadable or len(self._unreadable) < MAX_FIRING:
            self._unreadable[stream_id] = value

    def _warning(self) -> str | None:
        name = short(self._condition.field)
        if self._unreadable:
            stream_id, value = next(iter(self._unreadable.items()))
            problem = "is not a single value: name a field inside it"
            if isinstance(value, str):
                shown = short(msgspec.json.encode(value).decode())
                problem = f"is {shown}, which is no number: to compare with a text, use equals"
            return (
                f"has {'' if self._has_values else 'seen '}no value: {name} in {short(stream_id)} {problem}"
            )
        for stream_id, (first_ms, last_ms) in self._late_ms.items():
            if last_ms - first_ms >= LATE_WARNING_MS:
                return f"ignores readings in {short(stream_id)} that are dated before its latest: check their clock"
        if self._has_values:
            return None
        if self._has_events:
            return f"has seen no value: no recent event has the field {name}; check its spelling"
        return "has seen no value: no event matches yet"
