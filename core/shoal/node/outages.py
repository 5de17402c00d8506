"""Records when a server was out of service, in a file of its own. The rules are in shoal.model.time.outages."""

# The record has two uses. The owner is *told* of an outage by a report. And a sensor could deliver nothing during an
# outage, so it gets more time, a *grace*, before it counts as silent.
#
# A crash cannot be recorded when it happens. So the node regularly saves the time as a *sign of life*, and the next
# process counts the outage from the last one. A time's `quality` says what has set the clock, such as NTP. A board may
# start with a wrong clock, and the outage then `awaits_clock`: its length is unknown until the clock is set.

from __future__ import annotations

from typing import Final

import msgspec

from shoal.base.clock import Clock, Quality, WallReading
from shoal.base.polling import sleep_in_step
from shoal.model.time.outages import Cause, Outage, grace_left_ms, report_of
from shoal.model.time.steady_time import HOUR_MS
from shoal.node.state_file import StateFile, Workplace
from shoal.system.node_files import OUTAGES_FILE

SAVE_MS: Final = 600_000
"""How often a sign of life is saved. Events are signs of life too, so only an idle node depends on this."""
CLOCK_WAIT_MS: Final = 30_000
"""How long a report waits for the clock to be set, so that it can say how long the outage was."""
ELECTION_MS: Final = 10_000
"""A time without a leader counts as an outage only if it is longer than this."""
KEPT_OUTAGES: Final = 16
_CHECK_S: Final = 60.0


class _Saved(msgspec.Struct):
    """The last sign of life. `cause` is what has happened if no later one is saved.

    A running node therefore always saves `crash`, and only an orderly stop replaces that. `in_a_row` counts the crashes
    since the node last ran for an hour.
    """

    alive_us: int
    quality: Quality
    cause: Cause
    in_a_row: int = 0
    outages: list[Outage] = []


class OutageRecord:
    """Implements `shoal.store.leader_work.Outages`. A node is in service while it knows a leader."""

    def __init__(self, clock: Clock, workplace: Workplace) -> None:
        self._clock = clock
        self._file = StateFile(workplace, OUTAGES_FILE, _Saved)
        self._saved = _Saved(0, "unknown", "stop")
        # These say whether the previous process has left a file, and whether this node knows a leader now.
        self._has_record = self._is_served = False
        self._at_start: Outage | None = None
        """The outage that the start of this process has ended."""
        self._began_ms: int | None = None
        """When this process first knew a leader, on the monotonic clock."""
        # These are the monotonic times of the last save, and of the last loss of the leader.
        self._saved_ms = self._left_ms = 0

    async def start(self, last_event_us: int) -> None:
        """Load what the previous process has saved."""
        if (saved := await self._file.load(if_lost="the latest outage is not reported")) is not None:
            self._saved = saved
            self._has_record = True
        # An event from the future is no sign of life. But the clock may not be set yet, so an event also counts if it
        # is at most two `SAVE_MS`, here in microseconds, later than the saved sign.
        if last_event_us <= max(self._clock.wall().epoch_us, self._saved.alive_us + 2_000 * SAVE_MS):
            self._saved.alive_us = max(self._saved.alive_us, last_event_us)

    def follow(self, *, has_leader: bool, leads: bool) -> None:
        """Note the state of the cluster. Only its leader reports an outage, since the others may have had their own."""
        if has_leader == self._is_served:
            return
        self._is_served = has_leader
        saved = self._saved
        now = self._clock.wall()
        now_ms = self._clock.monotonic_ms()
        if not has_leader:
            self._left_ms = now_ms
        elif self._began_ms is None:
            self._began_ms = now_ms
            saved.in_a_row += saved.cause == "crash"
            if saved.alive_us:
                # `told` means that nobody remains to be told. Only a leader with a saved record reports the outage.
                told = not (leads and self._has_record)
                self._at_start = Outage(
                    saved.cause, saved.alive_us, saved.quality, *now, saved.in_a_row, told
                )
                saved.outages.append(self._at_start)
            self._save("crash")
        elif now_ms - self._left_ms > ELECTION_MS:
            saved.outages.append(Outage("no-leader", *self._wall_at(self._left_ms), *now, told=not leads))
            self._save("crash")

    def grace_left_ms(self, silent_ms: int, limit_ms: int) -> int | None:
        self._follow_clock()
        return grace_left_ms(self._saved.outages, self._clock.wall().epoch_us, silent_ms, limit_ms)

    def untold(self) -> list[tuple[Outage, str]]:
        self._follow_clock()
        is_early = self._clock.monotonic_ms() - (self._began_ms or 0) < CLOCK_WAIT_MS
        return [
            (each, report)
            for each in self._saved.outages
            if not each.told
            and not (each is self._at_start and each.awaits_clock and is_early)
            and (report := report_of(each))
        ]

    def may_be_untold(self) -> bool:
        # An outage that seems too short for a report may still earn one when the clock is set.
        at_start = self._at_start
        return bool(self.untold() or (at_start and not at_start.told and at_start.awaits_clock))

    def mark_told(self, outage: Outage) -> None:
        outage.told = True
        self._save("crash")

    async def run(self) -> None:
        """Save signs of life until cancelled."""
        while True:
            await sleep_in_step(_CHECK_S)
            self.keep()

    def keep(self) -> None:
        """Save a sign of life if one is due."""
        is_due = self._clock.monotonic_ms() - self._saved_ms >= SAVE_MS
        # Save early when the clock has been set, because the saved time may be wrong.
        if self._is_served and (is_due or self._clock.wall().quality != self._saved.quality):
            self._save("crash")

    def stop(self) -> None:
        """Record an orderly stop. The node's threads must still run."""
        self._save("stop")

    def _save(self, cause: Cause) -> None:
        if self._began_ms is None:  # the outage before this start has not ended
            return
        self._follow_clock()
        saved = self._saved
        self._saved_ms = self._clock.monotonic_ms()
        if self._saved_ms - self._began_ms >= HOUR_MS:
            saved.in_a_row = 0
        saved.alive_us, saved.quality = self._wall_at(self._saved_ms if self._is_served else self._left_ms)
        saved.cause = cause
        del saved.outages[:-KEPT_OUTAGES]
        self._file.save(saved)

    def _follow_clock(self) -> None:
        """Date this start again, because the clock may have been set since."""
        if (outage := self._at_start) is not None and self._began_ms is not None:
            # An outage that was found not to be worth a report stays unreported, even if the clock jumps later.
            outage.told |= not outage.awaits_clock and report_of(outage) is None
            outage.back_us, outage.back_quality = self._wall_at(self._began_ms)

    def _wall_at(self, monotonic_ms: int) -> WallReading:
        now = self._clock.wall()
        return now._replace(epoch_us=now.epoch_us - (self._clock.monotonic_ms() - monotonic_ms) * 1_000)
