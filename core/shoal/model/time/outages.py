"""Says what follows from the periods in which a node or its cluster was out of service. All functions are pure."""

# An outage has two consequences. The owner may get a report. And a sensor's *silence*, the time since its last reading,
# gets a period of *grace* before an alarm fires, because sensors need time to report again.
#
# A clock's quality is "ntp" if it is synchronised, "rtc" if a hardware clock has set it, and otherwise "unknown".

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from shoal.base.amounts import format_duration
from shoal.base.clock import Quality
from shoal.types import timestamp

BRIEF_MS: Final = 300_000
"""An orderly stop of up to this length is a restart, which also covers a reboot or an update."""
TOLD_IN_A_ROW: Final = 3
"""How many brief crashes in a row the owner is told of, so that a loop does not use up the phone's daily quota."""

Cause = Literal["stop", "crash", "no-leader"]
_CAUSES: Final = {
    "stop": "the board was off or shoal was stopped{length}",
    "crash": "the board was off{length}, because of a power cut or a crash",
    "no-leader": "the cluster was down{length}, because it had no leader",
}


class Outage(msgspec.Struct):
    """The time from the last sign of life to the return, with the clock's quality at each end.

    `in_a_row` counts the crashes since the node last ran for an hour. `told` is true if nobody remains to be told.
    """

    cause: Cause
    left_us: int
    left_quality: Quality
    back_us: int
    back_quality: Quality
    in_a_row: int = 0
    told: bool = False

    @property
    def is_long(self) -> bool:
        """Whether it seems to have taken longer than a restart."""
        return self.back_us - self.left_us > BRIEF_MS * 1_000

    @property
    def awaits_clock(self) -> bool:
        """Whether the time of its beginning is trusted, but that of its end not yet, so that its length is unknown."""
        # After "ntp", a return with "rtc" is not trusted: NTP may have hidden that the hardware clock has no battery.
        return self.left_quality != "unknown" and self.back_quality not in {self.left_quality, "ntp"}


def grace_left_ms(outages: Sequence[Outage], now_us: int, silent_ms: int, limit_ms: int) -> int | None:
    """Return how much longer a silence is excused, if it has lasted `silent_ms` and usually may last `limit_ms`.

    Only the first outage that moves the deadline counts, so restarts cannot hide a dead sensor. The result is None
    if no outage fell into the silence before its deadline.
    """
    # In `left_us` and `left_ago_ms`, "left" means that the node went out of service.
    remaining_ms = None
    for each in outages:
        back_ago_ms = (now_us - each.back_us) // 1_000
        left_ago_ms = max(back_ago_ms, (now_us - each.left_us) // 1_000)
        was_overdue = silent_ms - left_ago_ms > limit_ms
        if not 0 <= back_ago_ms <= silent_ms or was_overdue:
            continue
        # A mere restart earns only a brief grace. A crash may be a power cut, which can have hit the sensors too.
        grace_ms = limit_ms if each.is_long or each.cause == "crash" else min(limit_ms, BRIEF_MS)
        # The grace counts from the node's return. It moves the deadline if more of it remains than of the usual limit.
        if grace_ms - back_ago_ms > limit_ms - silent_ms:
            return max(0, grace_ms - back_ago_ms)
        # This outage fell into the silence, but adds no time. A later one still may.
        remaining_ms = 0
    return remaining_ms


def report_of(outage: Outage) -> str | None:
    """Return what the owner is told, or None if the outage is no news."""
    # If the clock was unknown before and is trusted now, the length may only be the jump with which it was set. If it
    # is still unknown, nothing suggests such a jump, so the length counts.
    is_long = outage.is_long and (outage.left_quality != "unknown" or outage.back_quality == "unknown")
    if not is_long and (outage.cause != "crash" or outage.in_a_row > TOLD_IN_A_ROW):
        return None
    length = since = ""
    if outage.left_quality != "unknown":
        since = f" Its last sign of life was at {timestamp(outage.left_us)[:16].replace('T', ' ')} UTC."
        if not outage.awaits_clock and outage.back_us >= outage.left_us:
            # Signs of life are saved only now and then, so a crash may have come well after the last one.
            roughly = "up to" if outage.cause == "crash" else "about"
            length = f" for {roughly} {format_duration(outage.back_us - outage.left_us, 'us', rounded=True)}"
    report = f"{_CAUSES[outage.cause].format(length=length)}.{since} It works again now"
    if outage.cause == "crash" and outage.in_a_row == TOLD_IN_A_ROW:
        report += (
            ", but keeps failing: check its power supply and its log. "
            "Further brief outages are not reported until it has run for an hour"
        )
    return report
