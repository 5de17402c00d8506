"""Words the failures that are stored about a device, and decides which are a warning. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from shoal.base.findings import Finding, command
from shoal.base.text import counted, escape_controls
from shoal.config import DEFAULT_STORE
from shoal.model.time.event_time import APART_US, JUMP_US
from shoal.types import Event

DAY_US: Final = 86_400_000_000
_CHARACTERS: Final = 240
_CRASHED: Final = "device.crashed"
WORDS: Final = {
    _CRASHED: "its program crashed",
    "device.rejected": "an event was rejected",
    "device.dropped": "it lost {events}, because its flash or memory was full, or a write failed",
    "device.gap": "it lost {events}, because its log was full or damaged, or the node was restored",
    "device.update_failed": "{update} failed",
    "device.update_refused": "it refused {update}",
    "device.boot_error": "it could not read or save which program to start",
    "device.conflict": "two devices used its name",
}


class Failure(NamedTuple):
    """A report, without its event's payload. Reports sort in the order in which they were stored."""

    position: int
    event_id: str
    stream_id: str
    type: str
    epoch_us: int
    clock_us: int
    text: str

    def time_us(self, now_us: int) -> int:
        """Return when the report arrived (`epoch_us`), or when it happened (`clock_us`) if the former looks wrong."""
        # `epoch_us` follows neither a clock that is set back, nor one that jumps far ahead.
        is_off = self.epoch_us > now_us + APART_US or self.epoch_us < self.clock_us - JUMP_US
        return self.clock_us if is_off and self.clock_us <= now_us + APART_US else self.epoch_us


def failure_of(event: Event) -> Failure:
    """Describe an event whose type is in `WORDS`. Its data may have any shape, since a program can send it too."""
    data = event.data if isinstance(event.data, dict) else {}
    numbers = {key: value for key, value in data.items() if type(value) is int and 0 <= value < 2**32}
    # A report gives either a count or a range of record numbers. With neither, the defaults make this 0.
    count = numbers.get("count", numbers.get("last", 0) - numbers.get("first", 1) + 1)
    text = WORDS[event.event_type].format(
        events=counted(count, "event") if count > 0 else "events",
        update=f"the update to version {numbers['version']}" if "version" in numbers else "an update",
    )
    if isinstance(reason := data.get("reason"), str):
        # Of a traceback, the innermost place and the exception will do.
        reason = reason[max(0, reason.rfind('  File "')) :][:_CHARACTERS]
        text += f" ({escape_controls(' '.join(reason.split()))[:_CHARACTERS]})"
    names = event.event_id, event.stream_id, event.event_type
    return Failure(event.position, *names, event.epoch_us, event.clock_us, text)


def warning(device: str, kinds: Sequence[Sequence[Failure]], now_us: int) -> Finding | None:
    """Return a device's warning, if it has one. `kinds` has its last reports of each type, newest first."""
    recent = []
    is_failing = False
    for last, *earlier in kinds:
        if abs(now_us - last.time_us(now_us)) < DAY_US:
            recent.append(last)
            repeats = any(abs(last.time_us(now_us) - each.time_us(now_us)) < DAY_US for each in earlier)
            # A single crash is no reason to warn, but two within a day are, and so is any other failure.
            is_failing |= repeats or last.type != _CRASHED
    if not is_failing:
        return None
    what = f"microcontroller {device}: {'; '.join(each.text for each in recent)}"
    read = command(DEFAULT_STORE, "read", recent[0].stream_id, "--backward")
    remedy = (
        f"see when with `shoal mp list`, and the details with {read}. "
        "Correct the cause; this warning ends a day after the last report"
    )
    return Finding("device-failing", "warning", what, remedy, device).in_store(DEFAULT_STORE)
