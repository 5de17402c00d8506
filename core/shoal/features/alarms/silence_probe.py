"""The probe of a `silent` alarm, which also knows retired streams and disconnected inputs.

Each poll lists the matching streams, and reads those whose version has changed (`_check`). A stream is *overdue* once
it has had no event for `for_ms`, unless an outage of the node excuses that. The alarm can fire for three kinds of
subject:

- An overdue stream, unless it is *retired*, which means hidden by its owner or continued by another watched stream.
- An input or a bridge that was disconnected. The overdue streams behind it share this one incident, until it has been
  connected for `for_ms` again. That wait is measured in its *uptime*, the total time for which it has been connected.
- The pattern itself, if it matches too many streams, or none for `for_ms`.

A stream that the alarm names without a pattern is never retired, and never shares an input's incident.
"""

# The probe tells its `Evaluator` for each subject whether the condition *holds*, which here means that the subject is
# silent. The evaluator turns these observations into *incidents*, which last from firing until clearing. Incidents are
# saved, so a new probe *inherits* them after a restart or a change of leader. Points in time are monotonic if their
# names end in `_ms`, and wall time if they end in `_us`.

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from shoal.base.amounts import format_duration
from shoal.errors import ShoalError, StreamNotFound, StreamTombstoned
from shoal.features.alarms.evaluation import (
    MAX_SUBJECTS,
    SETTLE_MS,
    Evaluator,
    Observation,
    short,
)
from shoal.features.alarms.event_probes import EventProbe
from shoal.features.alarms.probes import Probe, Sources, last_event, uptime_behind
from shoal.features.alarms.rules import SilentCondition
from shoal.features.alarms.sensors.retirement import why_retired
from shoal.features.alarms.state import AlarmState
from shoal.features.alarms.timeline import Reading, Timeline, age_ms, time_of
from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.encoding.names import DEVICE_REPORTS
from shoal.model.time.timestamps import EARLIEST_US
from shoal.types import NO_STREAM, Event

PAUSE_FACTOR: Final = 20
"""A probe for silent streams pauses after each check. The pause is the check's duration times this factor."""
QUIET_PAUSE_MS: Final = 30_000
"""The longest pause of a probe for silent streams while no stream is near its limit."""


@dataclass(slots=True)
class _Silence:
    """Tracks how long a stream has had no new events.

    The stream has been read up to `version`. At the time `seen_ms`, its latest event was `age_ms` old.
    """

    seen_ms: int
    age_ms: int = 0
    version: int = NO_STREAM
    began_us: int | None = None
    """When the latest event was stored. `backdate` uses this once the wall clock is set."""
    timeline: Timeline = field(default_factory=Timeline)
    awaited_ms: int | None = None
    """The uptime of its input from which the stream is awaited, while it shares that input's incident."""

    def lasted_ms(self, now_ms: int) -> int:
        """Return the length of the silence."""
        # An old event may be the first of a backlog that a sensor is uploading. Its age therefore counts only once no
        # newer event has followed for `SETTLE_MS`.
        unchanged_ms = now_ms - self.seen_ms
        return unchanged_ms + (self.age_ms if unchanged_ms >= SETTLE_MS else 0)


class SilenceProbe(EventProbe[SilentCondition]):
    """Detects streams that receive no events, by comparing stream versions between polls."""

    def __init__(self, condition: SilentCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources, condition.stream, condition.types)
        # Pass a duration of 0, because this probe itself waits for `for_ms` before it reports a silent stream.
        self.evaluator = Evaluator(0, state.firing, overflow=state.overflow)
        # This has the version at which each inherited incident began, until `_check` has first read that stream.
        self._fired_at = {name: incident.version for name, incident in state.firing.items()}
        # A stream's incident has a version. Any other incident is about an input, or about the pattern itself.
        shared = {name for name, version in self._fired_at.items() if version is None} - {condition.stream}
        self._inputs: dict[str, str | None] = dict.fromkeys(shared)
        """Maps each input with an incident to one of its overdue streams, or to None if the incident is inherited."""
        # This is when the first poll had checked all streams.
        self._scanned_ms = 0
        self._index = DescriptionIndex((), {})
        self._retired: set[str] = set()
        self._silences: dict[str, _Silence] = {}
        # These are the versions of the matching streams, or None before the first poll and while too many match.
        self._versions: dict[str, int] | None = None
        self._listed_at: int | None = None
        """The store's head when `_versions` was listed, or None if a stream may have been deleted since."""
        self._removals = self._store.removal_log()
        # This is the result of `_quiet_ms` at the last poll, and so limits how long ago a new event can have come.
        self._quiet_pause_ms = 0
        # The wait for a first event begins when the pattern matches no stream, and ends (None) when an event counts. It
        # is saved under the pattern's name, so that the next leader continues it.
        self._unmatched_since_ms = self._stored_since_ms.get(condition.stream)
        self._what = short(f"{' or '.join(condition.types)} event" if condition.types else "event")

    @property
    def waiting_since_ms(self) -> dict[str, int]:
        """Map the pattern to the time at which it matched no stream, unless an event has counted since."""
        return {} if self._unmatched_since_ms is None else {self._condition.stream: self._unmatched_since_ms}

    def backdate(self, first_check_ms: int) -> None:
        # This is called once the wall clock is set, if the alarm began without it. The silences that the first check
        # found could not be measured then, and are now extended back to their stored times.
        now_ms = self._now_ms()
        now_us = self._clock.wall().epoch_us
        for silence in self._silences.values():
            if silence.seen_ms <= first_check_ms and silence.began_us is not None:
                since_ms = now_ms - (now_us - silence.began_us) // 1_000
                silence.age_ms = max(silence.age_ms, silence.seen_ms - since_ms)
        if self._unmatched_since_ms is not None and self._unmatched_since_ms <= first_check_ms:
            self._unmatched_since_ms = min([self._unmatched_since_ms, *self._stored_waits().values()])

    async def poll(self) -> None:
        pattern = self._condition.stream
        began_ms = self._now_ms()
        removals = self._removals.take()
        if removals is None or any(
            each.was_emptied and (self._versions is None or name in self._versions)
            for name, each in removals.items()
        ):
            self._listed_at = None
        # Listing the streams wakes another thread, so an unchanged store is not asked again.
        if (head := self._store.head) != self._listed_at:
            self._versions = await self._list()
            self._listed_at = head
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
        # A timeline has a `latest` reading once `_check` has found an event of the kind that ends a silence.
        has_counted_event = any(each.timeline.latest for each in self._silences.values())
        self.warning = (
            None if has_counted_event else f"{short(pattern)} has had no {self._what} that this alarm counts"
        )
        if not versions:
            # No stream matches, so the pattern may be misspelt. Warn now, and fire the alarm if this lasts for
            # `_for_ms`.
            self.warning = f"no stream matches {short(pattern)}"
            if self._unmatched_since_ms is None:
                self._unmatched_since_ms = began_ms
        # A stream without a counted event, such as one with only a crash report, does not end the wait.
        elif has_counted_event or self._unmatched_since_ms is None:
            self._unmatched_since_ms = None
            if pattern not in versions:
                self._observe_now(pattern, "matches streams now", holds=False)
        # If the wait for a first event has run out, the alarm fires for the pattern, or for the streams that have
        # appeared without a counted event. Those streams need no report if the alarm already holds for something.
        since_ms = self._unmatched_since_ms
        is_reported = versions and self.evaluator.holding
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
        overdue_by_input: dict[str, list[str]] = {}
        self._retired.clear()
        for stream_id, silence in self._silences.items():
            if (silent_ms := silence.lasted_ms(now_ms)) < self._for_ms:
                continue
            is_named_exactly = stream_id == self._condition.stream
            if not is_named_exactly and (why := await self._why_retired(stream_id)):
                self._retired.add(stream_id)
                if self.evaluator.holds(stream_id):
                    self.evaluator.forget(stream_id, f"{await self._title(stream_id)} {why}")
            elif not self.evaluator.holds(stream_id):
                is_overdue = self._is_overdue(silent_ms)
                source = None if is_named_exactly else await self._input_to_blame(stream_id, silence)
                # A stream that the node's outage excuses cannot begin an input's incident. It does keep an existing one
                # open, which a restart would otherwise end although nothing has arrived.
                if source and (is_overdue or source in self._inputs):
                    overdue_by_input.setdefault(source, []).append(stream_id)
                elif is_overdue:
                    await self._report_silence(stream_id, silence.version)
        await self._report_inputs(overdue_by_input, now_ms)

    async def _why_retired(self, stream_id: str) -> str | None:
        with suppress(ShoalError):  # silences must still be reported
            self._index = await self._store.descriptions.index()
        why = why_retired(self._index, stream_id, "silent", self._silences.__contains__)
        last = await last_event(self._store, stream_id) if why and self._condition.types else None
        # A stream that still gets events of other types is in use, and so is not retired.
        sends_others = last and age_ms(last, self._clock.wall(), just_arrived=False) < self._for_ms
        return None if sends_others else why

    async def _input_to_blame(self, stream_id: str, silence: _Silence) -> str | None:
        """Return the input whose incident an overdue stream shares, until that has been connected for `for_ms`."""
        uptime = await uptime_behind(self._store, self._members, stream_id)
        # `interrupted_ms` is the input's uptime at its last interruption, or None if it has had none.
        if uptime is None or uptime.interrupted_ms is None:
            return None
        # `route` names what the sensor reports through, nearest first, such as a bridge and then its input.
        blamed = (each for each in uptime.route if each == uptime.disconnected or each in self._inputs)
        if (source := next(blamed, None)) is None:
            return None
        # The wait counts from the first interruption, so that an input which keeps reconnecting cannot hide a dead
        # sensor. If the uptime has gone back, the input was replaced, and the wait begins again.
        if silence.awaited_ms is None or silence.awaited_ms > uptime.interrupted_ms:
            silence.awaited_ms = uptime.interrupted_ms
        return source if uptime.total_ms - silence.awaited_ms < self._for_ms else None

    async def _report_inputs(self, behind: dict[str, list[str]], now_ms: int) -> None:
        """Begin and end the incidents of inputs. `behind` maps each input to the overdue streams that it explains."""
        for source, (first, *others) in behind.items():
            self._inputs[source] = first
            who = await self._title(first) + (f" and {len(others):,} more have" if others else " has")
            length = format_duration(self._for_ms)
            message = f"{who} had no {self._what} for {length}, because {source} was disconnected"
            self.evaluator.observe(Observation(source, holds=True, message=message, at_ms=now_ms))
        # A new leader does not know at once which streams are overdue, least of all without a clock.
        unsure_ms = SETTLE_MS + (self._for_ms if self._clock.wall().quality == "unknown" else 0)
        for source in self._inputs.keys() - behind.keys():
            if (sample_stream := self._inputs[source]) is None and now_ms - self._scanned_ms < unsure_ms:
                continue
            del self._inputs[source]
            uptime = await uptime_behind(self._store, self._members, sample_stream) if sample_stream else None
            is_back = uptime is not None and not uptime.disconnected
            self._observe_now(
                source, "is connected again" if is_back else "no longer keeps a stream silent", holds=False
            )

    def _is_overdue(self, silent_ms: int) -> bool:
        """Whether a silence has reached the limit, and no outage of the node excuses it any longer."""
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
        # A change during the pause is noticed late, so the pause is also limited to a hundredth of `for_ms`.
        return max(0, min(self._for_ms - longest_ms, self._for_ms // 100, QUIET_PAUSE_MS))

    async def _check(self, stream_id: str, version: int) -> None:
        """Restart a stream's silence timer if a new event has a later timestamp than all earlier events."""
        silence = self._silences.get(stream_id) or _Silence(self._now_ms())
        now = await self._now()
        newest: Event | None = None
        newest_us = EARLIEST_US

        def take(event: Event) -> int | None:
            nonlocal newest, newest_us
            # A device's report about itself, such as a crash, ends a silence only if the alarm names its type.
            counts = self._condition.types or event.event_type not in DEVICE_REPORTS
            if counts and (newest is None or time_of(event, now) > newest_us):
                newest = event
                newest_us = time_of(event, now)
            return newest_us

        # This reads only versions above `silence.version`, and back to the time that `take` returns.
        await self._read_backward(stream_id, version, take, silence.version)
        if newest is None:
            if stream_id not in self._silences:
                # A new stream without a counted event has been silent since its first event.
                silence.age_ms = await self._stream_age_ms(stream_id)
        else:
            # If the clock was set back, the timeline moves back too, so that the new event does not look outdated.
            silence.timeline.follow_clock(newest_us, now.epoch_us)
            # `add` returns whether the event is the newest so far.
            if silence.timeline.add(Reading(newest_us, newest.position, holds=False)):
                # The silence began when the event was stored, and not when this poll noticed it. That delay is at most
                # the last pause, so a longer one can only be a jump of the clock.
                unnoticed_ms = min(self._quiet_pause_ms, max(0, now.epoch_us - newest.epoch_us) // 1_000)
                silence.seen_ms = self._now_ms() - unnoticed_ms
                silence.began_us = newest.epoch_us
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
        message = f"{name} has had no {self._what} for {format_duration(self._for_ms)}"
        self.evaluator.observe(
            Observation(subject, holds=True, message=message, at_ms=self._now_ms(), version=version)
        )

    async def _list(self) -> dict[str, int] | None:
        """Map each matching stream to its version. Return None if more than `MAX_SUBJECTS` streams match."""
        versions: dict[str, int] = {}
        after = None
        while True:
            page = await self._list_page(after)
            versions |= {stream.stream_id: stream.version for stream in page.streams}
            if len(versions) > MAX_SUBJECTS:
                return None
            if (after := page.next) is None:
                # Skip the `board-*-minutes` streams. They get only one summary per minute, and a board's outage is
                # already reported for its main stream.
                summaries = {f"{name}-minutes" for name in versions if name.startswith("board-")}
                return {name: version for name, version in versions.items() if name not in summaries}
