"""Decides when an alarm starts and stops firing. This module does no I/O, and uses only monotonic time.

A probe passes what it sees to `Evaluator.observe`, and the alarm regularly collects `Evaluator.changes`. Each subject,
such as a stream, goes through these states:

1. It is *waiting* while the condition holds, but has not held for `for_ms` yet.
2. It is *firing* from then on, which is one *incident*. If `MAX_FIRING` others fire, it goes to `Overflow` instead.
3. The incident ends when the condition has been false for one of `RESOLVE_DELAYS_MS`. A subject that fires again gets
   the next longer delay, so it is remembered until the condition has been false for `FIRINGS_RESET_MS`.

A stream with several detectors or sensors has one *part* for each, which goes through these states by itself. Each part
is told when it begins to fire, but the stream has one incident, which ends with its last part.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

MAX_FIRING: Final = 100
"""The maximum number of subjects (streams, nodes or subscriptions) for which one alarm fires at a time.

Further subjects share one combined notification until the number drops below this limit.
"""
MAX_SUBJECTS: Final = 10_000
MAX_FIRING_PARTS: Final = 1_000
"""The maximum number of parts that fire at a time in all subjects. Further ones count as overflow."""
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
    condition had been true before that event. `remedy` is the end of `message` that says what to do. `part` names a
    detector or a sensor, and is empty for what the alarm itself names.

    Before `decides_ms`, the observation neither begins nor ends an incident, because more readings may follow.
    """

    subject: str
    holds: bool
    message: str
    at_ms: int
    version: int | None = None
    held_ms: int | None = None
    age_ms: int = 0
    remedy: str = ""
    part: str = ""
    decides_ms: int = 0

    @property
    def is_tentative(self) -> bool:
        """Whether the evaluator had to wait when this observation was made."""
        return self.decides_ms > self.at_ms


class Departure(NamedTuple):
    """A part that has stopped reporting while it met the condition. `was_last` says that its incident has ended."""

    subject: str
    part: str
    message: str
    was_firing: bool
    was_last: bool


@dataclass(slots=True)
class _Part:
    latest: Observation
    since_ms: int
    """When `latest.holds` last changed."""
    firings: int = 0
    """The count of incidents that chooses among `RESOLVE_DELAYS_MS`."""
    fired_ms: tuple[int, ...] = ()
    """When the latest incidents of a state began."""
    is_firing: bool = False
    began_ms: int | None = None
    """When it last began to fire on this leader."""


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

    - `firing`: the subjects that are firing. `parts` has the firing parts of those that have several.
    - `waiting_since_ms`: what the property of that name returned.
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
        parts: Mapping[str, Iterable[str]] | None = None,
    ) -> None:
        self._for_ms = for_ms
        self._of_state = of_state
        self._firing = set(firing)
        # The empty message marks a part that this leader has not observed yet. It counts as having fired once.
        self._subjects = {
            name: {
                part: _Part(
                    Observation(name, holds=True, message="", at_ms=0, part=part), 0, 1, is_firing=True
                )
                for part in (parts or {}).get(name) or [""]
            }
            for name in self._firing
        }
        # A saved start of a wait stays here until its part is first observed.
        self._restored = dict(waiting_since_ms or {})
        self._changes: list[Observation | Departure] = []
        self._parts_firing = len(self._parts())
        self.overflow = Overflow(overflow)

    @property
    def holding(self) -> list[str]:
        """The subjects (such as streams or nodes) that met the alarm's condition when last observed."""
        return [name for name in self._subjects if self.holds(name)]

    @property
    def full(self) -> bool:
        """Whether the alarm has reached its limit of `MAX_SUBJECTS` watched subjects, and ignores new ones."""
        return len(self._subjects) >= MAX_SUBJECTS

    @property
    def waiting_since_ms(self) -> dict[str, int]:
        """Map each part that meets the condition, but is not firing yet, to the time when the condition began."""
        waiting = (each for each in self._parts() if each.latest.holds and not each.is_firing)
        return self._restored | {
            key_of(each.latest.subject, each.latest.part): each.since_ms for each in waiting
        }

    def _parts(self, name: str | None = None) -> list[_Part]:
        """Return the parts of one subject, or of all."""
        subjects = self._subjects.values() if name is None else [self._subjects.get(name, {})]
        return [each for parts in subjects for each in parts.values()]

    def holds(self, name: str) -> bool:
        """Return whether a subject met the condition when last observed."""
        return any(each.latest.holds for each in self._subjects.get(name, {}).values())

    def active(self, name: str) -> dict[str, Observation]:
        """Return the last observations of a subject's parts that are waiting or firing."""
        return {
            each.latest.part: each.latest for each in self._parts(name) if each.latest.holds or each.is_firing
        }

    def firing_parts(self, name: str) -> list[str]:
        """Return the parts of a subject that are firing."""
        return sorted(each.latest.part for each in self._parts(name) if each.is_firing)

    def is_firing(self, name: str, part: str) -> bool:
        """Return whether a part of a subject is firing."""
        found = self._subjects.get(name, {}).get(part)
        return found is not None and found.is_firing

    def has_begun_since(self, name: str, part: str, since_ms: int) -> bool:
        """Return whether a part of a subject has begun to fire at or after `since_ms`."""
        found = self._subjects.get(name, {}).get(part)
        return found is not None and found.began_ms is not None and found.began_ms >= since_ms

    def latest(self, name: str, without: Container[str] = ()) -> Observation | None:
        """Return a subject's last observation, unless this leader has made none. It names all parts that hold."""
        observed = [each for part, each in self.active(name).items() if each.message and part not in without]
        if not (holding := [each for each in observed if each.holds]):
            return next(iter(observed), None)
        return holding[0]._replace(message=" and ".join(each.message for each in holding[:NAMED_SUBJECTS]))

    def observe(self, observation: Observation) -> None:
        """Record an observation, which stays valid until the same part of the subject is observed again."""
        name = observation.subject
        since_ms = self._restored.pop(key_of(name, observation.part), observation.at_ms)
        part = self._subjects.get(name, {}).get(observation.part)
        if part is None:
            if not observation.holds or (self.full and name not in self._subjects):
                return
            part = self._subjects.setdefault(name, {})[observation.part] = _Part(observation, since_ms)
        if observation.holds != part.latest.holds:
            # If the condition has just ended, `part.latest` still meets it, and this is the last chance to fire for
            # it. The next periodic check would miss such a short spike.
            held_ms = (
                observation.at_ms - part.since_ms if observation.held_ms is None else observation.held_ms
            )
            if not observation.is_tentative:
                self._fire_if_due(part, held_ms, observation.at_ms)
            part.since_ms = observation.at_ms
        part.latest = observation
        if observation.holds:
            part.since_ms = min(part.since_ms, observation.at_ms - (observation.held_ms or 0))
            # If the rule has no minimum duration (`for_ms`), fire at once. Otherwise wait, because unread events may
            # show that the condition ended too soon.
            if not self._for_ms:
                self._fire_if_due(part, 0, observation.at_ms)
            return
        if name in self.overflow.subjects and not self.holds(name):
            self.overflow.subjects.pop(name, None)
        if not part.firings:
            # The part has not fired, so there is neither an incident to end nor a count of firings to remember.
            self._drop(part)
        elif (
            self._of_state and not observation.is_tentative
        ):  # the door may open again before the next periodic check
            self._end_if_due(part, observation.at_ms - part.since_ms)

    def forget(self, name: str, message: str) -> list[Observation]:
        """End a subject's incident or wait without delay. Return the last observations that met the condition."""
        self.overflow.subjects.pop(name, None)
        self._parts_firing -= len(self.firing_parts(name))
        last = [each.latest for each in self._subjects.pop(name, {}).values()]
        if name in self._firing:
            self._firing.remove(name)
            self._changes.append(last[0]._replace(holds=False, message=message))
        return [each for each in last if each.holds]

    def end(self, name: str, part: str, message: str) -> None:
        """End the incident or wait of one part without delay."""
        if (found := self._subjects.get(name, {}).get(part)) and self._remove(found):
            self._changes.append(found.latest._replace(holds=False, message=message))

    def lose(self, name: str, part: str, message: str) -> None:
        """Take a part out of its wait or incident, without an all-clear."""
        lost = self._subjects[name][part]
        self._changes.append(Departure(name, part, message, lost.is_firing, self._remove(lost)))

    def _remove(self, part: _Part) -> bool:
        """Forget a part, and return whether that ends its subject's incident."""
        name = part.latest.subject
        self._drop(part)
        self._parts_firing -= part.is_firing
        if not self.holds(name):
            self.overflow.subjects.pop(name, None)
        if was_last := part.is_firing and not self.firing_parts(name):
            self._firing.remove(name)
        return was_last

    def rename(self, name: str, part: str, new_part: str) -> None:
        """Let `new_part` continue the wait or incident of `part`."""
        parts = self._subjects.get(name, {})
        if part in parts:
            parts[new_part] = parts.pop(part)
            parts[new_part].latest = parts[new_part].latest._replace(part=new_part)

    def move_wait(self, name: str, held_ms: int, part: str = "", decides_ms: int = 0) -> None:
        """Correct how long the alarm condition has been true for `name`, after an event arrived out of order."""
        self._restored.pop(key_of(name, part), None)
        found = self._subjects.get(name, {}).get(part)
        if found is not None and found.latest.holds:
            found.latest = found.latest._replace(held_ms=held_ms, decides_ms=decides_ms)
            found.since_ms = found.latest.at_ms - held_ms

    def backdate(self, waiting_since_ms: Mapping[str, int], first_check_ms: int) -> None:
        """Move the starts of waits back to what the property `waiting_since_ms` once returned.

        This leaves out a part whose condition has been false since the alarm's first check, at `first_check_ms`.
        """
        # Waits are saved in wall time. An alarm that starts before the clock is set can thus only restore them later.
        for part in self._parts():
            if part.latest.holds and part.since_ms <= first_check_ms:
                key = key_of(part.latest.subject, part.latest.part)
                part.since_ms = min(part.since_ms, waiting_since_ms.get(key, part.since_ms))

    def changes(self, now_ms: int) -> list[Observation | Departure]:
        """Return an observation for each subject, such as a stream, whose alarm state has changed since the last call.

        `holds` is true in the observation if one of its parts has started to fire, and false if the last has stopped.
        """
        # `_restored` says since when each subject has met the alarm's condition, as saved before a restart or leader
        # change. Drop old entries, because their subjects (removed members, for example) no longer exist.
        self._restored = {
            name: since
            for name, since in self._restored.items()
            if now_ms - since < self._for_ms + FIRINGS_RESET_MS
        }
        for part in self._parts():
            latest = part.latest
            lasted_ms = now_ms - part.since_ms
            if now_ms < latest.decides_ms:
                continue
            if latest.holds:
                # No backlog has followed, so the event's age now counts towards the duration too.
                if (unchanged_ms := now_ms - latest.at_ms) >= SETTLE_MS:
                    lasted_ms = max(lasted_ms, (latest.held_ms or 0) + latest.age_ms + unchanged_ms)
                self._fire_if_due(part, lasted_ms, now_ms)
            elif part.is_firing:
                self._end_if_due(part, lasted_ms)
            elif lasted_ms >= FIRINGS_RESET_MS:
                self._drop(part)
        changes, self._changes = self._changes, []
        return changes

    def _drop(self, part: _Part) -> None:
        parts = self._subjects[part.latest.subject]
        del parts[part.latest.part]
        if not parts:
            del self._subjects[part.latest.subject]

    def _fire_if_due(self, part: _Part, held_ms: int, now_ms: int) -> None:
        latest = part.latest
        if not latest.holds or held_ms < self._for_ms or part.is_firing or now_ms < latest.decides_ms:
            return
        is_full = len(self._firing) >= MAX_FIRING and latest.subject not in self._firing
        if is_full or self._parts_firing >= MAX_FIRING_PARTS:
            self.overflow.add(latest.subject)
            return
        self.overflow.subjects.pop(latest.subject, None)
        self._firing.add(latest.subject)
        part.is_firing = True
        part.began_ms = now_ms
        self._parts_firing += 1
        part.firings += 1
        if self._of_state:
            recent = [each for each in part.fired_ms if latest.at_ms - each < STATE_WINDOW_MS]
            part.fired_ms = (*recent, latest.at_ms)[-STATE_INCIDENTS:]
            # The state is not flapping, so its incident gets the first of `RESOLVE_DELAYS_MS`, which is 0.
            if len(recent) < STATE_INCIDENTS:
                part.firings = 1
        self._changes.append(latest)

    def _end_if_due(self, part: _Part, false_ms: int) -> None:
        # The slice picks the nth delay for the nth firing, and the last delay for all later ones.
        if not part.is_firing or false_ms < RESOLVE_DELAYS_MS[: part.firings][-1]:
            return
        name = part.latest.subject
        if len(self.firing_parts(name)) > 1:
            part.is_firing = False
        elif not self.holds(name):  # no all-clear is sent while another detector waits to fire
            part.is_firing = False
            self._firing.remove(name)
            self._changes.append(part.latest)
        self._parts_firing -= not part.is_firing


def key_of(subject: str, part: str) -> str:
    """Return one text for a subject and its part."""
    # No stream id contains NUL.
    return f"{subject}\0{part}" if part else subject


def subject_of(key: str) -> str:
    """Return the subject in a result of `key_of`."""
    return key.partition("\0")[0]


def and_more(subjects: list[str]) -> str:
    """Return the message "and N more: ...", which names the newest of the `subjects` beyond `MAX_FIRING`."""
    names = ", ".join(map(short, reversed(subjects[-NAMED_SUBJECTS:])))
    return f"and {len(subjects):,} more: {names}{', ...' if len(subjects) > NAMED_SUBJECTS else ''}"


def short(name: str) -> str:
    """Truncate a long name, so that an alarm message that contains the name stays small."""
    return name if len(name) <= NAME_CHARACTERS else f"{name[:NAME_CHARACTERS]}..."
