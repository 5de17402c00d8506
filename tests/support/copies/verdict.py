"""The rule: a copy gives the answer of its original, or an error, or the command has said what differs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from tests.support.copies.past import Past
from tests.support.copies.questions import Answers, Refused

OTHER_VERSIONS = ("renumbered", "refused", "incomplete")
NAMING = (
    *OTHER_VERSIONS,
    "unverified",
    "without_beginning",
    "with_deleted_events",
    "with_newer_events",
    "awaiting_snapshot",
)
"""The fields in which an import names streams."""


@dataclass
class Report:
    """What the commands were given, and what they have said."""

    said: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    offered: set[str] = field(default_factory=set)
    """The ids of the events in the files."""
    own: set[str] = field(default_factory=set)
    """The ids of the events that the copy got from elsewhere."""
    is_interrupted: bool = False
    is_exact: bool = False
    """Whether the copy must do without excuses and errors of its own, except for deleted streams."""
    new_versions_only: bool = False
    """Whether the streams return whole, so that their new versions are no reason for another state."""
    two_kinds: set[str] = field(default_factory=set)
    """The streams with snapshots of two kinds, of which an export has one."""


def stream_of(event_id: str) -> str:
    return event_id.partition("/")[0]


@dataclass
class Verdict:
    past: Past
    report: Report
    original: Answers
    uncut: Answers
    copy: Answers

    def faults(self) -> Iterator[str]:
        report = self.report
        if report.is_exact:
            yield from (f"said {key}: {report.said[key]}" for key in NAMING if report.said[key])
            yield from (f"said not_kept: {each}" for each in report.said["not_kept"] - {"deletes"})
        for stream in self.past.streams:  # An import that named every stream would have every excuse.
            if self._is_plain(stream) and self._names(stream, NAMING) and not report.new_versions_only:
                yield f"named without a reason: {stream}"
        for key, answer in self.copy.items():
            if answer != self.original[key] and (fault := self._fault(*key, answer)):
                yield f"{key[0]} [{key[1]}]: {fault}"

    def _fault(self, question: str, subject: str, answer: Any) -> str | None:
        expected = self.original[question, subject]
        plain = f"{answer!s:.100} in place of {expected!s:.100}"
        if question == "appends":
            return self._split_append()
        if self.report.is_exact and not self._may_be_inexact(question, subject):
            return plain
        if isinstance(answer, Refused):
            return None
        if question == "condition":
            event = self.past.vouchers[subject]
            is_gone = event not in self.original["order", "all"]
            is_said = self._lacks(event) or (is_gone and self._not_kept("removed_names"))
            return None if is_said else f"{plain}, although {event} has redeemed it"
        if subject in self.past.streams:
            is_right = answer == self.uncut[question, subject]
            names = {*NAMING} - ({"renumbered"} if self.report.new_versions_only else set())
            names = OTHER_VERSIONS if question == "version" else names
            return None if is_right or self._differs_openly(subject, names) else plain
        expected = self.uncut[question, subject] if isinstance(expected, Refused) else expected
        return self._other_events(answer, expected, by_names=question in {"query", "projection of type"})

    def _may_be_inexact(self, question: str, subject: str) -> bool:
        is_state = question in {"load", "aggregate"}
        return self._is_deleted(subject) or (is_state and subject in self.report.two_kinds)

    def _other_events(self, answer: list[str], expected: list[str], *, by_names: bool) -> str | None:
        ever, kept = self.uncut["order", "all"], self.original["order", "all"]
        for event in expected:
            is_said = self._names(stream_of(event), NAMING) or (by_names and self._not_kept("removed_names"))
            if event not in answer and not self._lacks(event) and not (is_said and event not in kept):
                return f"lacks {event}"
        for event in answer:
            if event not in {*ever, *self.report.own} and not self._differs_openly(stream_of(event), NAMING):
                return f"has the deleted {event}"
        ours, theirs = [each for each in answer if each in ever], [each for each in ever if each in answer]
        if len(ours) != len(theirs):
            return "has an event twice"
        if ours != theirs and not self._not_kept("order"):
            return next(
                f"has {one} before {other}" for one, other in zip(ours, theirs, strict=True) if one != other
            )
        return None

    def _split_append(self) -> str | None:
        for append in self.original["appends", "all"]:
            offered = append & self.report.offered
            parts = [offered & each for each in self.copy["appends", "all"] if offered & each]
            if parts not in ([], [offered]) and not self._not_kept("appends"):
                return f"has {parts} of the append {offered}"
        return None

    def _differs_openly(self, stream: str, names: Iterable[str]) -> bool:
        """Whether the stream was named, or a general statement fits: its last event or its delete is missing."""
        if self._names(stream, names):
            return True
        if self._is_deleted(stream):
            return self._not_kept("deletes", "unselected") or self.report.is_interrupted
        return any(map(self._lacks, self._events(stream)[-1:]))

    def _is_plain(self, stream: str) -> bool:
        """Whether the files have every event that the stream has ever had, in the original or in the copy."""
        events = {*self._events(stream)}
        is_whole = 0 < len(events) == self.original["version", stream] + 1
        return is_whole and events <= self.report.offered and stream not in map(stream_of, self.report.own)

    def _events(self, stream: str) -> list[str]:
        return [each for each in self.original["order", "all"] if stream_of(each) == stream]

    def _lacks(self, event: str) -> bool:
        """Whether the commands have said that this event may be missing."""
        is_absent = event not in self.copy["order", "all"]
        is_unselected = self._not_kept("unselected") and event not in self.report.offered
        return is_absent and (
            is_unselected or self.report.is_interrupted or self._names(stream_of(event), ["refused"])
        )

    def _is_deleted(self, subject: str) -> bool:
        return subject in self.past.erased or self.original.get(("version", subject)) == -1

    def _names(self, stream: str, keys: Iterable[str]) -> bool:
        return any(stream in self.report.said[key] for key in keys)

    def _not_kept(self, *things: str) -> bool:
        return not self.report.said["not_kept"].isdisjoint(things)
