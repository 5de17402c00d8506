"""Decides when an alarm fires and when it is over. It is pure, and all its times are monotonic."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

MAX_FIRING: Final = 100
"""How many subjects of one alarm fire at a time. Further ones fire when others are over."""
MAX_SUBJECTS: Final = 10_000
CALM_MS: Final = (0, 60_000, 300_000, 1_800_000)
"""How long a condition must be false before the alarm is over, after it fired for the first, second, ... time.

A single incident is thus over at once, while a value that hovers around the threshold keeps the alarm firing.
"""
FORGET_MS: Final = 3_600_000
"""When a condition has been false for this long, the count of firings begins again."""


class Observation(NamedTuple):
    """Whether the condition holds for a subject: a stream, a board or a subscription.

    `version` is that of a silent stream. By it, the next leader can tell whether the stream is still silent.
    """

    subject: str
    holds: bool
    message: str
    at_ms: int
    version: int | None = None


@dataclass(slots=True)
class _Subject:
    latest: Observation
    since_ms: int
    """Since when `latest.holds` has been what it is."""
    firings: int = 0


class Judge:
    """Judges the subjects of one alarm. `firing` are those that fired before a restart, or under another leader."""

    def __init__(self, for_ms: int, firing: Iterable[str]) -> None:
        self._for_ms = for_ms
        self._firing = set(firing)
        self._subjects = {
            name: _Subject(Observation(name, holds=True, message="", at_ms=0), 0, 1) for name in self._firing
        }
        self._changes: list[Observation] = []

    @property
    def holding(self) -> list[str]:
        """The subjects for which the condition held when they were last observed."""
        return [name for name, subject in self._subjects.items() if subject.latest.holds]

    def observe(self, seen: Observation) -> None:
        """Take an observation. It stays valid until the next one of its subject."""
        subject = self._subjects.get(seen.subject)
        if subject is None:
            if not seen.holds or len(self._subjects) >= MAX_SUBJECTS:
                return
            subject = self._subjects[seen.subject] = _Subject(seen, seen.at_ms)
        if seen.holds != subject.latest.holds:
            self._fire_if_due(subject, seen.at_ms)  # a spike may begin and end between two calls of `changes`
            subject.since_ms = seen.at_ms
        subject.latest = seen
        self._fire_if_due(subject, seen.at_ms)
        if not (seen.holds or subject.firings):
            del self._subjects[seen.subject]

    def changes(self, now_ms: int) -> list[Observation]:
        """What has changed since the last call, in order. An observation that holds fired; any other is over."""
        for name, subject in list(self._subjects.items()):
            lasted_ms = now_ms - subject.since_ms
            if subject.latest.holds:
                self._fire_if_due(subject, now_ms)
            elif name in self._firing:
                if lasted_ms >= CALM_MS[: subject.firings][-1]:
                    self._firing.remove(name)
                    self._changes.append(subject.latest)
            elif lasted_ms >= FORGET_MS:
                del self._subjects[name]
        changes, self._changes = self._changes, []
        return changes

    def _fire_if_due(self, subject: _Subject, now_ms: int) -> None:
        latest = subject.latest
        is_due = latest.holds and now_ms - subject.since_ms >= self._for_ms
        if is_due and latest.subject not in self._firing and len(self._firing) < MAX_FIRING:
            self._firing.add(latest.subject)
            subject.firings += 1
            self._changes.append(latest)
