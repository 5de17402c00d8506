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

REPORT_EVERY_MS: Final = 60_000
"""Each report of progress is a write to the node's card. Without progress, a report repeats the last, and is none."""


class Reporter:
    """The reports of one follower. Their failures never disturb the tables."""

    def __init__(self, runner: Runner, projection: Projection[Any]) -> None:
        self._runner = runner
        self._name = projection.name
        self._seen = Checkpoint(selection=canonical(projection.selection))
        self._moved = False
        self.checked = 0
        """The position that the latest check of the tables' events has reached."""
        self._sent: tuple[Checkpoint, int] | None = None
        self._repeat_ms = self._progress_ms = 0
        """When the last report is repeated, and from when the next progress may be reported."""
        self._has_warned = self._is_forbidden = False

    def see(self, saved: Checkpoint) -> None:
        """Note the checkpoint as it was just read, whichever worker has written it."""
        if not saved.revision:
            return
        if self._seen.revision and saved.position != self._seen.position:
            self._moved = True
            self.checked = 0
        if saved.position < self._seen.position:  # A hold on retention must cover a rebuild at once.
            self._progress_ms = 0
        self._seen = saved

    async def report(self) -> None:
        """Send a report if one is due."""
        runner, seen = self._runner, self._seen
        now_ms = runner.clock.monotonic_ms()
        is_news = self._sent != (seen, self.checked)
        if self._is_forbidden or now_ms < (self._progress_ms if is_news else self._repeat_ms):
            return
        self._sent = seen, self.checked
        self._repeat_ms = now_ms + REPORT_EVERY_MS
        if self._moved or (is_news and self.checked):
            self._progress_ms = self._repeat_ms
        report = ProjectionReport(seen.selection, seen.position, self._moved, self.checked)
        try:
            await runner.send(runner.store._report_projection(self._name, report, seen.history))  # noqa: SLF001 - no call for programs
        except (Unavailable, OtherHistory):
            return  # The reading of events logs these, and the next report makes up for this one.
        except ShoalError as error:
            self._is_forbidden = isinstance(error, Forbidden)
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    "nobody watches projection %r, so `shoal status` will not report it if it stalls: %s",
                    self._name,
                    escape_controls(str(error)),
                )
        else:
            self._moved = False
