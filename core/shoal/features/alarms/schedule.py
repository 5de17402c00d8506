"""Decides when an alarm's mutes end, and which of its incidents are notified again. This module does no I/O.

A leader counts on its monotonic clock, so setting the time changes nothing. The stored times are for the next leader.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final

from shoal.base.clock import Clock
from shoal.features.alarms.state import AlarmState, StoredMute
from shoal.types import timestamp

SKEW_MS: Final = 60_000
"""How far two clocks may differ. A stored time that lies further in the future says nothing."""
CLOCK_WAIT_MS: Final = 300_000
"""How long a reminder waits for the clock to be set. If it waited a whole interval, restarts could keep delaying it."""
JITTER_MS: Final = 250
"""How early a check may send a reminder. Otherwise a millisecond could delay it until the next check."""


class Schedule:
    """The times of one alarm on this leader. It outlasts changes of the alarm's rule."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began_ms = clock.monotonic_ms()
        self._muted_ms: dict[str, int] = {}
        """The monotonic time at which each mute began, by its subject (such as a stream or a node)."""
        self._told_ms: dict[str, int] = {}
        """The monotonic time of the last notification about each firing subject."""

    def new_mute(self, for_ms: int) -> StoredMute:
        """Return a mute that begins now. Call `muted` once it is stored."""
        now = self._clock.wall()
        return StoredMute(for_ms, None if now.quality == "unknown" else now.epoch_us)

    def muted(self, subject: str) -> None:
        """Note that a mute has begun."""
        self._muted_ms[subject] = self._clock.monotonic_ms()

    def told(self, state: AlarmState, subject: str) -> None:
        """Begin the interval until a subject's next reminder."""
        self._told_ms[subject] = self._clock.monotonic_ms()
        if state.rule.remind_ms:
            state.told_us[subject] = self._clock.wall().epoch_us

    def lasting_mutes(self, state: AlarmState) -> dict[str, StoredMute]:
        """Return the mutes that are known not to be over. They get a new date if the clock has been set."""
        now = self._clock.wall()
        now_ms = self._clock.monotonic_ms()
        known, self._muted_ms = self._muted_ms, {}
        lasting = {}
        for subject, mute in state.mutes.items():
            since_ms = known.get(subject, self._monotonic_ms(mute.since_us))
            if since_ms is None or now_ms - since_ms >= mute.for_ms:
                continue
            self._muted_ms[subject] = since_ms
            since_us = now.epoch_us - (now_ms - since_ms) * 1_000
            is_misdated = now.quality != "unknown" and abs(since_us - (mute.since_us or 0)) > SKEW_MS * 1_000
            lasting[subject] = StoredMute(mute.for_ms, since_us) if is_misdated else mute
        return lasting

    def mute_ends(self, state: AlarmState) -> dict[str, str]:
        """Return when each lasting mute ends, in RFC 3339."""
        offset_us = self._clock.wall().epoch_us - self._clock.monotonic_ms() * 1_000
        return {
            subject: timestamp(
                (mute.since_us or offset_us + self._muted_ms[subject] * 1_000) + mute.for_ms * 1_000
            )
            for subject, mute in self.lasting_mutes(state).items()
        }

    def due(self, state: AlarmState) -> list[str]:
        """Return the firing subjects that must be notified now."""
        subjects = state.subjects
        self._told_ms = {each: self._told_ms[each] for each in subjects if each in self._told_ms}
        audible = (each for each in subjects if state.targets and not state.mutes_of(each))
        return [each for each in audible if each in state.due or self._needs_reminder(state, each)]

    def _needs_reminder(self, state: AlarmState, subject: str) -> bool:
        if not (interval_ms := state.rule.remind_ms):
            return False
        now_ms = self._clock.monotonic_ms() + JITTER_MS
        if subject not in self._told_ms:
            if (told_ms := self._monotonic_ms(_last_told_us(state, subject))) is None:
                return now_ms - self._began_ms >= min(interval_ms, CLOCK_WAIT_MS)
            self._told_ms[subject] = told_ms
        return now_ms - self._told_ms[subject] >= interval_ms

    def _monotonic_ms(self, stored_us: int | None) -> int | None:
        """Convert a stored time, or return None if it is not known how long ago that was."""
        now = self._clock.wall()
        if stored_us is None or now.quality == "unknown" or stored_us > now.epoch_us + SKEW_MS * 1_000:
            return None
        return self._clock.monotonic_ms() - max(0, now.epoch_us - stored_us) // 1_000


def _last_told_us(state: AlarmState, subject: str) -> int | None:
    if subject in state.told_us or subject not in state.firing:
        return state.told_us.get(subject)
    # The incident began before its alarm had reminders.
    return round(datetime.fromisoformat(state.firing[subject].since).timestamp() * 1e6)
