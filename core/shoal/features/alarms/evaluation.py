"""Decides when an alarm starts and stops firing. This module does no I/O, and uses only monotonic time.

A probe passes what it sees to `Evaluator.observe`, and the alarm regularly collects `Evaluator.changes`. Each subject,
such as a stream, goes through these states:

1. It is *waiting* while the condition holds, but has not held for `for_ms` yet.
2. It is *firing* from then on, which is one *incident*. If `MAX_FIRING` others fire, it goes to `Overflow` instead.
3. The incident ends when the condition has been false for one of `RESOLVE_DELAYS_MS`. A subject that fires again gets
   the next longer delay, so it is remembered until the condition has been false for `FIRINGS_RESET_MS`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

MAX_FIRING: Final = 100
"""The maximum number of subjects (streams, nodes or subscriptions) for which one alarm fires at a time.

Further subjects share one combined notification until the number drops below this limit.
"""
MAX_SUBJECTS: Final = 10_000
RESOLVE_DELAYS_MS: Final = (0, 60_000, 300_000, 1_800_000)
"""How long an alarm's condition must stay false before the alarm ends.

The values are for the first, second, third and any later time that the alarm fires. The delay grows so that a value
that hovers around the threshold does not make the alarm flap.
"""
FIRINGS_RESET_MS: Final = 3_600_000
"""An alarm's count of firings is reset once its condition has been false for this long."""
STATE_INCIDENTS: Final = 5
STATE_WINDOW_MS: Final = 600_000
"""The incidents of a state, such as an open door, end at once, unless over `STATE_INCIDENTS` begin within this time."""
SETTLE_MS: Final = 2_000
"""After seeing an old event, how long an alarm waits for newer events before it trusts the old event's value.

The old event may be the start of a backlog, and later events may show that the alarm's condition has ended.
"""
OVERFLOW_PAUSES_MS: Final = (0, 1_000, 5_000, 15_000, 60_000, 300_000)
"""The growing pauses between an alarm's combined notifications.

These are sent while the alarm's condition holds for more than `MAX_FIRING` streams, nodes or subscriptions.
"""
NAMED_SUBJECTS: Final = 5
NAME_CHARACTERS: Final = 80


class Observation(NamedTuple):
    """The result of checking an alarm's condition for one subject (a stream, a node or a subscription).

    For a stream that has stopped receiving events, `version` is its last version. That version is stored, so that the
    next leader can detect new events.

    If the check is based on an event, `age_ms` is the event's age at the time `at_ms`. `held_ms` is how long the
    condition had been true before that event. `remedy` is the end of `message` that says what to do.
    """

    subject: str
    holds: bool
    message: str
    at_ms: int
    version: int | None = None
    held_ms: int | None = None
    age_ms: int = 0
    remedy: str = ""


@dataclass(slots=True)
class _Subject:
    latest: Observation
    since_ms: int
    """When `latest.holds` last changed."""
    firings: int = 0
    """The count of incidents that chooses among `RESOLVE_DELAYS_MS`."""
    fired_ms: tuple[int, ...] = ()
    """When the latest incidents of a state began."""


class Overflow:
    """Tracks the subjects (such as streams) for which an alarm cannot fire because of the limit `MAX_FIRING`.

    `announced` is the number of these subjects that the last notification reported.
    """

    def __init__(self, announced: int) -> None:
        self.subjects: dict[str, None] = {}
        """The subjects beyond the limit `MAX_FIRING`. The dict serves as an ordered set."""
        self.announced = announced
        self._new: dict[str, None] = {}
        """The subjects that were added since the last notification, even if they have recovered."""
        self._restored = announced
        """The number that the previous leader reported. It is 0 once this leader has compared its own with it."""
        # This is when the alarm finished checking every subject, from which `announce` measures `SETTLE_MS`.
        self._scanned_ms: int | None = None
        # These are the count of notifications, which chooses among `OVERFLOW_PAUSES_MS`, and the time of the last one.
        self._notices = self._notified_ms = 0

    def add(self, subject: str) -> None:
        """Add a subject, such as a stream, to the next notification. It is reported even if it recovers first."""
        if subject not in self.subjects:
            self.subjects[subject] = None
            if len(self._new) < MAX_SUBJECTS:
                self._new[subject] = None

    def announce(self, now_ms: int, *, scanning: bool = False) -> str | None:
        """Return a summary of the firing subjects (such as streams) beyond the first `MAX_FIRING`.

        Returns None if no summary is due. `scanning` is true while the alarm has not yet checked every subject.
        """
        if scanning or self._scanned_ms is None:
            self._scanned_ms = now_ms
        if len(self._new) < self._restored and now_ms - self._scanned_ms < SETTLE_MS:
            # After a leader change, fewer subjects are firing than the previous leader reported. Wait up to `SETTLE_MS`
            # for the rest to be found.
            return None
        # Assume that the previous leader has already reported these firing subjects.
        if len(self._new) <= self._restored:
            self._new.clear()
        self._restored = 0
        # Without new subjects, the only news is that an announced overflow has ended.
        if not self._new and (self.subjects or not self.announced):
            return None
        if now_ms - self._notified_ms >= FIRINGS_RESET_MS:
            self._notices = 0
        # Each notification moves on to the next pause, and the last pause repeats.
        if now_ms - self._notified_ms < OVERFLOW_PAUSES_MS[: self._notices + 1][-1]:
            return None
        subjects = self.subjects | self._new
        self._new = {}
        self.announced = len(subjects)
        self._notices = self._notices + 1
        self._notified_ms = now_ms
        return and_more([*subjects]) if subjects else "all that fire are reported one by one again"


class Evaluator:
    """Decides when one alarm starts and stops firing, separately for each subject (such as a stream or a node).

    The alarm fires for a subject once the condition has held for `for_ms`. The other arguments restore the state after
    a restart or a leader change:

    - `firing`: the subjects that are firing.
    - `waiting_since_ms`: when the condition began to hold, for each subject that is not firing yet.
    - `overflow`: the number of firing subjects beyond the limit `MAX_FIRING`.

    `of_state` says that the condition is a state, such as an open door, and not a limit.
    """

    def __init__(
        self,
        for_ms: int,
        firing: Iterable[str],
        waiting_since_ms: Mapping[str, int] | None = None,
        overflow: int = 0,
        *,
        of_state: bool = False,
    ) -> None:
        self._for_ms = for_ms
        self._of_state = of_state
        self._firing = set(firing)
        # The empty message marks a subject that this leader has not observed yet. It counts as having fired once.
        self._subjects = {
            name: _Subject(Observation(name, holds=True, message="", at_ms=0), 0, 1) for name in self._firing
        }
        # A saved start of a wait stays here until its subject is first observed.
        self._restored = dict(waiting_since_ms or {})
        self._changes: list[Observation] = []
        self.overflow = Overflow(overflow)

    @property
    def holding(self) -> list[str]:
        """The subjects (such as streams or nodes) that met the alarm's condition when last observed."""
        return [name for name, subject in self._subjects.items() if subject.latest.holds]

    @property
    def full(self) -> bool:
        """Whether the alarm has reached its limit of `MAX_SUBJECTS` watched subjects, and ignores new ones."""
        return len(self._subjects) >= MAX_SUBJECTS

    @property
    def waiting_since_ms(self) -> dict[str, int]:
        """Map each subject that meets the condition, but is not firing yet, to the time when the condition began."""
        observed = {name: self._subjects[name].since_ms for name in self.holding if name not in self._firing}
        return self._restored | observed

    def holds(self, name: str) -> bool:
        """Return whether a subject met the condition when last observed."""
        return name in self._subjects and self._subjects[name].latest.holds

    def latest(self, name: str) -> Observation | None:
        """Return a subject's last observation, unless this leader has made none."""
        subject = self._subjects.get(name)
        return subject.latest if subject and subject.latest.message else None

    def observe(self, observation: Observation) -> None:
        """Record an observation, which stays valid until the same subject is observed again."""
        since_ms = self._restored.pop(observation.subject, observation.at_ms)
        subject = self._subjects.get(observation.subject)
        if subject is None:
            if not observation.holds or self.full:
                return
            subject = self._subjects[observation.subject] = _Subject(observation, since_ms)
        if observation.holds != subject.latest.holds:
            # If the condition has just ended, `subject.latest` still meets it, and this is the last chance to fire for
            # it. The next periodic check would miss such a short spike.
            held_ms = (
                observation.at_ms - subject.since_ms if observation.held_ms is None else observation.held_ms
            )
            self._fire_if_due(subject, held_ms)
            self.overflow.subjects.pop(observation.subject, None)
            subject.since_ms = observation.at_ms
        subject.latest = observation
        if observation.holds:
            subject.since_ms = min(subject.since_ms, observation.at_ms - (observation.held_ms or 0))
            # If the rule has no minimum duration (`for_ms`), fire at once. Otherwise wait, because unread events may
            # show that the condition ended too soon.
            if not self._for_ms:
                self._fire_if_due(subject, 0)
        elif not subject.firings:
            # The subject has not fired, so there is neither an incident to end nor a count of firings to remember.
            del self._subjects[observation.subject]
        elif self._of_state:  # the door may open again before the next periodic check
            self._end_if_due(subject, observation.at_ms - subject.since_ms)

    def forget(self, name: str, message: str) -> Observation | None:
        """End a subject's incident or wait without delay. Return its last observation, if that met the condition."""
        self.overflow.subjects.pop(name, None)
        if (subject := self._subjects.pop(name, None)) is None:
            return None
        if name in self._firing:
            self._firing.remove(name)
            self._changes.append(subject.latest._replace(holds=False, message=message))
        return subject.latest if subject.latest.holds else None

    def move_wait(self, name: str, held_ms: int) -> None:
        """Correct how long the alarm condition has been true for `name`, after an event arrived out of order."""
        self._restored.pop(name, None)
        subject = self._subjects.get(name)
        if subject is not None and subject.latest.holds:
            subject.latest = subject.latest._replace(held_ms=held_ms)
            subject.since_ms = subject.latest.at_ms - held_ms

    def backdate(self, name: str, since_ms: int, first_check_ms: int) -> None:
        """Move the start of the alarm condition for subject `name` back to `since_ms`.

        Does nothing if the condition has been false at any time since the alarm's first check, at `first_check_ms`.
        """
        # Waits are saved in wall time. An alarm that starts before the clock is set can thus only restore them later.
        subject = self._subjects.get(name)
        if subject is not None and subject.latest.holds and subject.since_ms <= first_check_ms:
            subject.since_ms = min(subject.since_ms, since_ms)

    def changes(self, now_ms: int) -> list[Observation]:
        """Return an observation for each subject, such as a stream, whose alarm state has changed since the last call.

        `holds` is true in the observation if the alarm has started to fire, and false if it has stopped.
        """
        # `_restored` says since when each subject has met the alarm's condition, as saved before a restart or leader
        # change. Drop old entries, because their subjects (removed members, for example) no longer exist.
        self._restored = {
            name: since
            for name, since in self._restored.items()
            if now_ms - since < self._for_ms + FIRINGS_RESET_MS
        }
        for name, subject in list(self._subjects.items()):
            latest = subject.latest
            lasted_ms = now_ms - subject.since_ms
            if latest.holds:
                # No backlog has followed, so the event's age now counts towards the duration too.
                if (unchanged_ms := now_ms - latest.at_ms) >= SETTLE_MS:
                    lasted_ms = max(lasted_ms, (latest.held_ms or 0) + latest.age_ms + unchanged_ms)
                self._fire_if_due(subject, lasted_ms)
            elif name in self._firing:
                self._end_if_due(subject, lasted_ms)
            elif lasted_ms >= FIRINGS_RESET_MS:
                del self._subjects[name]
        changes, self._changes = self._changes, []
        return changes

    def _fire_if_due(self, subject: _Subject, held_ms: int) -> None:
        latest = subject.latest
        if not latest.holds or held_ms < self._for_ms or latest.subject in self._firing:
            return
        if len(self._firing) >= MAX_FIRING:
            self.overflow.add(latest.subject)
            return
        self.overflow.subjects.pop(latest.subject, None)
        self._firing.add(latest.subject)
        subject.firings += 1
        if self._of_state:
            recent = [each for each in subject.fired_ms if latest.at_ms - each < STATE_WINDOW_MS]
            subject.fired_ms = (*recent, latest.at_ms)[-STATE_INCIDENTS:]
            # The state is not flapping, so its incident gets the first of `RESOLVE_DELAYS_MS`, which is 0.
            if len(recent) < STATE_INCIDENTS:
                subject.firings = 1
        self._changes.append(latest)

    def _end_if_due(self, subject: _Subject, false_ms: int) -> None:
        # The slice picks the nth delay for the nth firing, and the last delay for all later ones.
        if subject.latest.subject in self._firing and false_ms >= RESOLVE_DELAYS_MS[: subject.firings][-1]:
            self._firing.remove(subject.latest.subject)
            self._changes.append(subject.latest)


def and_more(subjects: list[str]) -> str:
    """Return the message "and N more: ...", which names the newest of the `subjects` beyond `MAX_FIRING`."""
    names = ", ".join(map(short, reversed(subjects[-NAMED_SUBJECTS:])))
    return f"and {len(subjects):,} more: {names}{', ...' if len(subjects) > NAMED_SUBJECTS else ''}"


def short(name: str) -> str:
    """Truncate a long name, so that an alarm message that contains the name stays small."""
    return name if len(name) <= NAME_CHARACTERS else f"{name[:NAME_CHARACTERS]}..."
