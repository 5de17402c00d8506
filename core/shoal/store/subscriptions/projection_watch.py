"""What the leader remembers about one followed projection, to tell whether it advances and whether events wait."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from shoal.model.delivery.selectors import compile_selector
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.model.rows import Row
from shoal.store.common.projection_reports import ProjectionReport

_RECENT_POSITIONS: Final = 8


class ProjectionWatch:
    """The progress of one projection. It is a listener of `WakeupIndex`, and all times are monotonic."""

    def __init__(self, state: SubscriptionState, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self.selector = compile_selector(state.definition)
        self.position = state.checkpoint
        self.selection = state.definition.selector
        """With `position`, what the subscription will have after its next write."""
        self._recent = deque[tuple[int, int]](maxlen=_RECENT_POSITIONS)
        """The revisions and positions of the latest progress."""
        self._checked = 0
        self.progress_ms = now_ms()
        self.arrival_ms: int | None = None
        """When the first selected event arrived after that progress. That event may have been removed since."""

    def receive(self, row: Row) -> None:
        """Note a new event."""
        if self.arrival_ms is None and self.selector.matches(row):
            self.arrival_ms = self._now_ms()

    def take(self, report: ProjectionReport, selection: bytes) -> bool:
        """Note a report with its encoded selection, and return whether its position counts."""
        # Followers of one name may have a database each. If they are stalled at different positions, neither their
        # repeated reports nor their restarts must look like progress. Nor must a check that each restart repeats.
        counts = report.position >= self.position or report.is_new
        if counts:
            self.position = report.position
        if report.is_new:
            self.selection = selection
        if counts and (place := (report.revision, report.position)) not in self._recent:
            self._recent.append(place)
        elif report.checked <= self._checked:
            return counts
        self._checked = report.checked
        self.progress_ms = self._now_ms()
        self.arrival_ms = None
        return counts
