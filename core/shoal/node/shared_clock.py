"""A clock that is set by other nodes or by an operator, following `shoal.model.time.shared_time`.

The time is saved as an offset from the monotonic clock, so it survives a restart of `shoald` but not a reboot.
"""

# A `KnownTime` is such an offset with its origin. `known_by` is the node that got the time from NTP or an operator,
# `since_ms` is when that node last knew it to be right, and `hops` is how often it has been passed on.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from shoal.base.clock import Clock, WallReading
from shoal.errors import InvalidRequest
from shoal.model.time.event_time import EventTime
from shoal.model.time.shared_time import (
    LATER_MS,
    LIVE_MS,
    SHOWN_US_MAX,
    SOURCES,
    BoardTime,
    KnownTime,
    TimeMessage,
    TimeSource,
    choose,
    is_plausible,
    known_from,
)
from shoal.node.state_file import StateFile, Workplace
from shoal.system.node_files import TIME_FILE
from shoal.types import timestamp

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


_log = logging.getLogger("shoal.clock")


class _TimeReport(NamedTuple):
    """The latest time report from another node. `offset_us` is that node's time minus this node's monotonic clock."""

    at_ms: int
    offset_us: int
    source: TimeSource
    known_by: str
    known: KnownTime | None


class SharedClock:
    """A `Clock` that uses the system clock while that is synchronised, and otherwise time from a peer or operator."""

    def __init__(self, clock: Clock, own_id: str) -> None:
        self.event_time = EventTime()
        self._clock = clock
        self._own_id = own_id
        self._known: KnownTime | None = None
        self._reports: dict[str, _TimeReport] = {}
        self._save: Callable[[KnownTime], None] = lambda _: None

    async def keep_in(self, workplace: Workplace) -> None:
        """Restore the time from before a restart, unless the machine has rebooted, and save each new one."""
        file = StateFile(workplace, TIME_FILE, _SavedTime)
        boot = await asyncio.to_thread(_boot_id)
        saved = await file.load(if_lost="the time may have to be set again")
        self.restore(saved.known if saved is not None and boot and saved.boot == boot else None)
        self._save = lambda known: file.save(_SavedTime(boot, known))

    def restore(self, known: KnownTime | None) -> None:
        """Restore the wall-clock time that was saved before the restart, unless NTP has already set the clock."""
        if known is not None and self._clock.wall().quality != "ntp":
            self._take(known)

    def monotonic_ms(self) -> int:
        """The machine's monotonic clock."""
        return self._clock.monotonic_ms()

    def epoch_ms(self) -> int:
        """The machine's own wall clock time in milliseconds, whether or not that clock is synchronised."""
        return self._clock.epoch_ms()

    def wall(self) -> WallReading:
        """Read the system clock if it is synchronised. Otherwise prefer the time from other nodes or an operator."""
        own = self._clock.wall()
        if self._known is None:
            return own
        if own.quality == "ntp":
            # Keep the fallback up to date, so that the node continues from this time if it loses NTP.
            self._known = self._local_time(own.epoch_us, from_operator=False)
            return own
        # To the rest of the node, "ntp" only means that the time can be trusted.
        return WallReading(self._known.offset_us + self.monotonic_ms() * 1000, "ntp")

    def set_time(self, time_us: int) -> None:
        """Adopt the wall-clock time that an operator supplies, unless NTP has set the clock. Raises InvalidRequest."""
        if not is_plausible(time_us):
            raise InvalidRequest(
                "the given time is implausible: check the clock of the machine that sent it",
                pointer="/time",
            )
        if self._clock.wall().quality != "ntp":
            self._take(self._local_time(time_us, from_operator=True))

    def time_message(self) -> TimeMessage:
        """Return the message that tells other nodes this node's time.

        If this node's clock is not synchronised, the time is extrapolated from the last known time.
        """
        own = self._clock.wall()
        if own.quality == "ntp":
            self._known = self._local_time(own.epoch_us, from_operator=False)
        return self._own_message()

    def _own_message(self) -> TimeMessage:
        own = self._clock.wall()
        known = self._local_time(own.epoch_us, from_operator=False) if own.quality == "ntp" else self._known
        if known is None:
            return TimeMessage(own.epoch_us, own.quality)
        now_ms = self.monotonic_ms()
        # Round the age up, so that a clock reading never seems fresher after being passed from node to node.
        age_s = -((known.since_ms - now_ms) // 1000)
        if own.quality == "ntp":
            source = "ntp"
        elif known.hops:
            source = "peer"
        elif known.from_operator:
            source = "told"
        else:
            # This node has lost NTP, and continues from its last synchronised time.
            source = "held"
        time_us = known.offset_us + now_ms * 1000
        return TimeMessage(time_us, source, known.known_by, known.from_operator, age_s, known.hops)

    def receive(self, node_id: str, message: TimeMessage, trip_ms: int) -> None:
        """Process another node's report of the current time. `trip_ms` is the round-trip time of the request."""
        if not 0 <= message.time_us <= SHOWN_US_MAX:
            return
        now_ms = self.monotonic_ms()
        self._forget_silent(now_ms)
        self._reports[node_id] = _TimeReport(
            now_ms,
            # The report is half a round trip old, which is 500 microseconds for each millisecond of the trip.
            message.time_us + trip_ms * 500 - now_ms * 1000,
            SOURCES.get(message.source, "unknown"),
            message.known_by,
            known_from(message, trip_ms, now_ms),
        )
        if self._clock.wall().quality != "ntp":
            times = [each.known for each in self._reports.values() if each.known is not None]
            self._take(choose(self._known, times, self._own_id, now_ms))

    def node_times(self) -> dict[str, BoardTime]:
        """Map each node id to that node's current time, for this node and all peers that respond."""
        now_ms = self.monotonic_ms()
        own = self._own_message()
        self._forget_silent(now_ms)
        return {self._own_id: BoardTime(own.time_us, SOURCES[own.source], own.known_by)} | {
            name: BoardTime(each.offset_us + now_ms * 1000, each.source, each.known_by)
            for name, each in self._reports.items()
        }

    def _forget_silent(self, now_ms: int) -> None:
        self._reports = {name: each for name, each in self._reports.items() if now_ms - each.at_ms < LIVE_MS}

    def _local_time(self, time_us: int, *, from_operator: bool) -> KnownTime:
        now_ms = self.monotonic_ms()
        return KnownTime(time_us - now_ms * 1000, self._own_id, from_operator, now_ms)

    def _take(self, known: KnownTime | None) -> None:
        before, self._known = self._known, known
        if known is None:
            return
        if known.from_operator and (before is None or before.offset_us != known.offset_us):
            # `event_time` makes the timestamps of events, and does not follow a clock that jumps far. Tell it that this
            # jump is intended.
            self.event_time.allow(self.wall(), self.monotonic_ms())
        # Peers repeat their reports all the time. So the time is saved and logged only if it has a new origin, or if an
        # operator has set it again. `LATER_MS` keeps an error of measurement from looking like the latter.
        has_new_origin = before is None or (before.known_by, before.from_operator) != (
            known.known_by,
            known.from_operator,
        )
        if has_new_origin or (
            before is not None and known.from_operator and known.since_ms > before.since_ms + LATER_MS
        ):
            self._save(known)
            who = f"{known.known_by} reports" if known.hops else "an operator reports"
            _log.info(
                "this node's clock is not synchronised; %s that the time is %s",
                who,
                timestamp(self.wall().epoch_us),
            )


class _SavedTime(msgspec.Struct, frozen=True):
    """The node's time estimate, as saved to disk.

    The estimate is an offset from the monotonic clock, so a reboot invalidates it. `boot` is the kernel's boot id,
    which reveals a reboot.
    """

    boot: str
    known: KnownTime


def _boot_id() -> str:
    """The kernel's boot id, or an empty string if the system has none. Blocks."""
    try:
        return _BOOT_ID.read_text("ascii").strip()
    except (OSError, ValueError):
        return ""
