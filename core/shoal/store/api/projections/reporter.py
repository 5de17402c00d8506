"""Tells the node how far the tables of a followed projection have come, so that the node can report a stall."""

from __future__ import annotations

from typing import Any, Final

from shoal.base.text import escape_controls
from shoal.errors import Forbidden, OtherHistory, ShoalError, Unavailable
from shoal.model.reads.selection import canonical
from shoal.store.api.projections.checkpoint import Checkpoint
from shoal.store.api.projections.definition import Projection, log
from shoal.store.api.projections.runner import Runner
from shoal.store.common.projection_reports import ProjectionReport
from shoal.types import MAX_VERSION

NEWS_EVERY_MS: Final = 1_000
REPEAT_MS: Final = 60_000
"""A repeated report makes up for a lost one, and for a deleted subscription."""


class Reporter:
    """The reports of one follower. Their failures never disturb the tables."""

    def __init__(self, runner: Runner, projection: Projection[Any]) -> None:
        self._runner = runner
        self._name = projection.name
        self._selection = canonical(projection.selection)
        self._seen: Checkpoint | None = None
        self._is_new = False
        """Whether the node has yet to hear of `_seen`."""
        self._checked = 0
        self._former_history: str | None = None
        self._due_ms = 0
        self._rest_ms = 0
        """No news is sent before this time."""
        self._is_refused = self._has_warned = False

    def see(self, saved: Checkpoint) -> None:
        """Note the checkpoint as it was just read, whichever worker has written it."""
        if saved != self._seen:
            self._seen = saved
            self._is_new = True
            self.see_check(0)

    def see_check(self, position: int) -> None:
        """Note the position that a check of the tables' events has reached."""
        self._checked = position
        if not self._is_refused:
            self._due_ms = min(self._due_ms, self._rest_ms)

    def seconds_to_report(self) -> float:
        """Return how soon `report` must be called."""
        return max(0, self._due_ms - self._runner.clock.monotonic_ms()) / 1_000

    async def report(self) -> None:
        """Send a report if one is due."""
        runner = self._runner
        if (now_ms := runner.clock.monotonic_ms()) < self._due_ms:
            return
        self._due_ms = now_ms + REPEAT_MS
        # Before the first read, and until the check after a restore has passed, the tables have no valid position.
        is_known = self._seen is not None and self._seen.history != self._former_history
        seen = self._seen if self._seen is not None and is_known else Checkpoint()
        self._rest_ms = now_ms + (NEWS_EVERY_MS if seen.position else 0)
        selection = seen.selection if seen.revision else self._selection
        report = ProjectionReport(
            selection, seen.revision, seen.position, self._is_new and is_known, self._checked
        )
        try:
            await runner.send(runner.store._report_projection(self._name, report, seen.history))  # noqa: SLF001 - no call for programs
        except OtherHistory:
            self._former_history = seen.history
        except Unavailable:
            return  # The reading of events logs an outage.
        except ShoalError as error:
            self._is_refused = True
            if isinstance(error, Forbidden):
                self._due_ms = MAX_VERSION
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    "nobody watches projection %r, so `shoal status` will not report it if it stalls, "
                    "and retention will not wait for it: %s",
                    self._name,
                    escape_controls(str(error)),
                )
        else:
            self._is_new = self._is_refused = False
