"""Tells a member that takes long to catch up from one that is stuck. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from shoal.base.findings import STALLED_MS

ATTEMPTS: Final = 3
"""A copy that begins this often without getting further has stalled, however busy it is."""
LATE_TICKS: Final = 5
"""A member is late if it lacks an entry that was committed this many seconds ago."""


@dataclass(slots=True)
class MemberProgress:
    """How a member catches up, as the leader sees it. `step` is `copy`, `check` or `log`."""

    moved_ms: int
    """When the member last made progress."""
    # A member that cannot catch up from the log alone first receives a `copy` of the databases. It then verifies the
    # copy (`check`, which the sender sets once all is sent), and finally receives the rest of the `log`.
    step: str = "log"
    _share: float = 0.0
    """How much of the copy or of the missing log is done, from 0 to 1."""
    _attempts: int = 0
    _copy_index: int = 0
    _first_index: int = 0
    """The last entry that the member had when it began to catch up from the log."""
    _least_lag: int | None = None
    """The fewest committed entries that it has lacked since then, or None if it has not begun."""

    def begin_copy(self, index: int, now_ms: int) -> None:
        """Note that the member asks for a copy of the databases, which includes the entry `index`."""
        # Only the first request starts afresh. If repeated ones counted as progress, a copy that keeps failing would
        # never show as stalled.
        if self.step == "log":
            self.moved_ms = now_ms
            self._share = 0.0
            self._attempts = 0
            self._least_lag = None
        self.step = "copy"
        self._copy_index = index
        self._attempts += 1

    def advance(self, now_ms: int, share: float = 0.0) -> None:
        """Note work on the copy, of which `share` is sent. Without `share`, this is only a sign of life."""
        self.moved_ms = now_ms
        if share > self._share:
            self._share = share
            self._attempts = 0

    def replicated(self, matched: int, commit: int, now_ms: int) -> None:
        """Note how much of the log the member has. That is progress only if the member gains on the leader."""
        # The member has not installed its copy yet, so its log says nothing about its progress.
        if self.step != "log" and matched < self._copy_index:
            return
        if self._least_lag is None:
            self.step = "log"
            self._first_index = matched
            self._attempts = 0
        if self._least_lag is None or commit - matched < self._least_lag:
            self.moved_ms = now_ms
            self._least_lag = commit - matched
            self._share = max(0, matched - self._first_index) / max(1, commit - self._first_index)

    def is_stalled(self, now_ms: int) -> bool:
        """Return whether the member has got no further for a long time, or in several attempts."""
        return now_ms - self.moved_ms > STALLED_MS or self._attempts >= ATTEMPTS

    def view(self, now_ms: int) -> dict[str, Any]:
        """Return a member's `progress` in `GET /v1/cluster`."""
        return {"step": self.step, "percent": int(100 * self._share), "stalled": self.is_stalled(now_ms)}


class LateMembers:
    """Finds the members that respond but do not keep up. With few appends, their lag in entries stays small."""

    def __init__(self) -> None:
        self._commits: deque[int] = deque(maxlen=LATE_TICKS + 1)
        self._late: dict[str, MemberProgress] = {}
        self.stalled: dict[str, MemberProgress] = {}
        """The late members that have not gained on the log for `STALLED_MS`."""

    def tick(self, matched: Mapping[str, int], commit: int, now_ms: int) -> None:
        """Note how much of the log each member that responds has. Call this once a second."""
        self._commits.append(commit)
        self._late = {
            node_id: self._late.get(node_id) or MemberProgress(now_ms)
            for node_id, index in matched.items()
            if index < self._commits[0]
        }
        for node_id, progress in self._late.items():
            progress.replicated(matched[node_id], commit, now_ms)
        self.stalled = {node_id: each for node_id, each in self._late.items() if each.is_stalled(now_ms)}


def margin_without(margin: int, stalled: int) -> int:
    """Lower a margin by the stalled members, none of which could replace one that fails. They never end a quorum."""
    return min(margin, max(margin - stalled, 0))
