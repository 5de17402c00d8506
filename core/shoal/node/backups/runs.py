"""Follows the progress of the backup files that a node makes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from shoal.base.clock import Clock
from shoal.base.findings import STALLED_MS, Finding


class BackupRun:
    """The progress of one backup file. Any thread may report it."""

    def __init__(self, clock: Clock, *, is_full: bool) -> None:
        self._clock = clock
        self._is_full = is_full
        self.began_ms = self.moved_ms = clock.monotonic_ms()
        self.share = 0.0
        """How much of the file is written, from 0 to 1."""
        self.ends_ms: int | None = None
        """When a client is expected to have checked the finished file, or 0 after a failure. Otherwise it is None."""

    def advance(self) -> None:
        """Note that the backup is being worked on."""
        self.moved_ms = self._clock.monotonic_ms()

    def is_running(self) -> bool:
        """Return whether the file is being written or checked."""
        return self.ends_ms is None or self._clock.monotonic_ms() < self.ends_ms

    def is_stalled(self) -> bool:
        """Return whether the backup has neither ended nor advanced lately."""
        return self.ends_ms is None and self._clock.monotonic_ms() - self.moved_ms > STALLED_MS

    def findings(self, where: str, cause: str) -> list[Finding]:
        """Report a backup that has stalled, as a symptom of `cause`, or the progress of a full one."""
        data = {"percent": int(100 * self.share)}
        if self.is_stalled():
            what = f"a backup {where} makes no progress at {data['percent']}%"
            remedy = "Check its disk and the network"
            return [Finding("backup-stalled", "warning", what, remedy, where, data).due_to(cause)]
        state = f"{data['percent']}% done" if self.share < 1 else "being checked"
        running = Finding("backup-running", "info", f"a full backup {where} is {state}", "", where, data)
        return [running] if self._is_full and self.is_running() else []


class BackupRuns:
    """The latest file for the node's own directory, and the latest for a client."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.own: BackupRun | None = None
        self.served: BackupRun | None = None

    @contextmanager
    def running(self, *, is_own: bool, is_full: bool) -> Iterator[BackupRun]:
        """Report the making of a backup file, for this node's directory or for a client."""
        run = BackupRun(self._clock, is_full=is_full)
        self.own, self.served = (run, self.served) if is_own else (self.own, run)
        try:
            yield run
        except BaseException:
            run.ends_ms = 0
            raise
        run.share = 1
        # A client reads the file back twice before it reports the backup, so allow twice the time of the writing. The
        # node's own run needs no `ends_ms`, because the backup job sets `own` to None when its attempt has ended.
        if not is_own:
            run.ends_ms = run.moved_ms + 2 * (run.moved_ms - run.began_ms)
