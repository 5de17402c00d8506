"""Collects the reasons why a `value` alarm might never fire, and words the most urgent. This module does no I/O."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from shoal.features.alarms.evaluation import MAX_FIRING, MAX_SUBJECTS, short
from shoal.features.alarms.fields import Blank, Found
from shoal.model.series.judgement import Verdict

LATE_WARNING_MS: Final = 600_000
"""Warn once a stream's readings have arrived out of order for this long. A device clock reset can cause that."""
_STILL_SCANNING: Final = (
    "has not checked all streams yet: it is still reading old streams, and meanwhile notices only new readings in the "
    "others. To make that quick, name just the sensors' streams with --stream"
)
ALL_STREAMS: Final = ""


class Unreadable(NamedTuple):
    """A value that says nothing about the condition."""

    order: tuple[int, int]
    """The time and the position of its event. A value that is dated earlier does not end the problem."""
    problem: str


class _Late(NamedTuple):
    """When the first and the last of a stream's consecutive late readings arrived."""

    first_ms: int
    last_ms: int


class Doubts:
    """What a probe has learnt about its field. The maps have stream ids as their keys, and a limited size."""

    def __init__(self) -> None:
        self.has_events = False
        """Whether any event has matched the alarm. If none of them has the field, its name is probably misspelt."""
        self.stream_with_value: str | None = None
        """A stream that proves that the field exists, and can be compared."""
        self.mismatch: str | None = None
        """A warning, set as long as nothing shows that the field can meet the condition."""
        self.unreadable: dict[str, Unreadable] = {}
        """The streams whose latest value cannot be compared, or is none of the sensor's states."""
        self.late: dict[str, _Late] = {}
        """The streams whose readings keep arriving with times before that of their latest reading."""

    def stream_ids(self) -> set[str]:
        """Return all streams that are remembered here."""
        return {each for each in (*self.unreadable, *self.late, self.stream_with_value) if each}

    def forget(self, stream_id: str) -> None:
        """Forget all that a deleted stream has shown."""
        self.unreadable.pop(stream_id, None)
        self.late.pop(stream_id, None)
        if stream_id == self.stream_with_value:
            self.stream_with_value = None
            self.mismatch = None
            self.has_events = False

    def note_value(self, stream_id: str, order: tuple[int, int], problem: str | None) -> None:
        """End the problem of an earlier value, and remember this value's own, if it has one."""
        if stream_id in self.unreadable and self.unreadable[stream_id].order < order:
            del self.unreadable[stream_id]
        if problem and len(self.unreadable) < MAX_SUBJECTS:
            self.unreadable.setdefault(stream_id, Unreadable(order, problem))

    def note_late(self, stream_id: str, now_ms: int) -> None:
        """Note that a reading has arrived after a newer one."""
        if stream_id in self.late:
            self.late[stream_id] = _Late(self.late[stream_id].first_ms, now_ms)
        elif len(self.late) < MAX_FIRING:
            self.late[stream_id] = _Late(now_ms, now_ms)

    def warning(self, field: str, *, scanning: bool, has_detectors: bool) -> tuple[str | None, str | None]:
        """Return the warning, and the stream whose sensor could have caused it: an id, `ALL_STREAMS` or None."""
        if scanning:
            return _STILL_SCANNING, None
        if self.unreadable:
            stream_id, unreadable = next(iter(self.unreadable.items()))
            lack = "has no value" if self.stream_with_value else "has seen no value"
            return f"{lack}: {short(field)} in {short(stream_id)} {unreadable.problem}", stream_id
        for stream_id, late in self.late.items():
            if late.last_ms - late.first_ms >= LATE_WARNING_MS:
                readings = f"readings in {short(stream_id)} dated before the latest reading"
                return f"takes {readings} for a backlog: check their clock", stream_id
        if self.stream_with_value or has_detectors:
            return self.mismatch, None
        if self.has_events:
            return (
                f"has seen no value: no recent event has the field {short(field)}; check its spelling",
                ALL_STREAMS,
            )
        return "has seen no value: no event matches yet", None


def why_unusable(found: Found, verdict: Verdict) -> str:
    """Return the end of a sentence that says why a value does not count, although it can be compared."""
    return f"is {short(str(found.value))} ({verdict.reason or 'not usable'}): check the sensor"


def with_failure(message: str, verdict: Verdict) -> str:
    """Add to the message of an incident that its reading has failed, or may have."""
    if not verdict.reason or verdict.is_rating:
        return message
    return (
        f"{message}, but the sensor {'has' if verdict.has_failed else 'may have'} failed ({verdict.reason})"
    )


def why_incomparable(found: Found) -> str:
    """Return the end of a sentence that says why a value cannot be compared with a number."""
    value = found.value
    if isinstance(value, Blank) and found.flag:
        return f"is missing (a bad {found.flag.name}): check the sensor"
    if isinstance(value, str):
        shown = short(msgspec.json.encode(value).decode())
        return f"is {shown}, which is not a number: use `equals` to compare strings"
    if isinstance(value, Blank):
        return "is null, as when a sensor reports nan: check the sensor"
    if isinstance(value, int | float):
        return "is not a finite number: check the sensor"
    return "is not a single value: choose one of its nested fields"
