"""The interface of a node's background jobs, and what becomes of their errors.

An error is never only logged. It is handled in one of two ways:

- If the node's files can no longer be trusted, the job stops the node, which exits with the reason.
- Otherwise the job reports it to `Failures` and tries again at its own pace. It is a finding until the job succeeds.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Sequence
from typing import Final, NamedTuple

from shoal.base.findings import Finding
from shoal.errors import DiskFull, ShoalError

PATIENCE: Final = 3
"""A temporary error, such as a change of leader, is a finding once the job has failed this many times in a row."""
_REASON_CHARACTERS: Final = 300

_log: Final = logging.getLogger("shoal.node")


class Job:
    """Work that a node does in the background. A subclass overrides only what it has."""

    async def start(self) -> None:
        """Load any saved state, and begin. The databases are open, and the log has not started yet."""

    def committed(self) -> None:
        """React to a commit of the databases, without blocking."""

    async def findings(self, *, names: bool) -> Sequence[Finding]:  # noqa: ARG002 - for subclasses
        """Return what the owner should know, cheaply. Streams are named only with `names`."""
        return ()

    async def close(self) -> None:
        """Stop. All accepted commands have their outcome, and the node's threads still run."""


class _Failure(NamedTuple):
    reason: str
    remedy: str
    times: int
    is_shown: bool
    cause: str | None = None


class Failures:
    """The jobs whose latest attempt failed. A job's name is a phrase such as `the forecast`, and names no stream."""

    def __init__(self) -> None:
        self._failed: dict[str, _Failure] = {}

    def report(self, job: str, error: BaseException) -> None:
        """Note that an attempt of `job` has failed, and log it unless the attempt before failed alike."""
        is_expected = isinstance(error, ShoalError | OSError)
        reason = (str(error) if is_expected and str(error) else repr(error))[:_REASON_CHARACTERS]
        remedy = "If it keeps failing, restart the node, and report the fault with the node's log"
        if isinstance(error, OSError):
            remedy = "Check the disk, its free space, and that the node's user may write there"
        before = self._failed.get(job, _Failure("", "", 0, is_shown=False))
        may_pass = isinstance(error, ShoalError) and error.retryable
        is_shown = before.is_shown or not may_pass or before.times + 1 >= PATIENCE
        is_full = isinstance(error, DiskFull) or (isinstance(error, OSError) and error.errno == errno.ENOSPC)
        self._failed[job] = _Failure(
            reason, remedy, before.times + 1, is_shown, "disk-full" if is_full else None
        )
        if is_shown and (reason != before.reason or not before.is_shown):
            _log.warning("%s failed: %s", job, reason, exc_info=None if is_expected else error)

    def clear(self, job: str) -> None:
        """Note that `job` has succeeded, or is no longer needed."""
        self._failed.pop(job, None)

    def findings(self, *, names: bool) -> list[Finding]:
        """Return a finding for each failing job. Only with `names` does it quote the error, which may name a stream."""
        return [
            Finding(
                "job-failed",
                "warning",
                f"{job} failed: {each.reason}" if names else f"{job} failed",
                f"The node tries again by itself. {each.remedy}",
                job,
            ).due_to(each.cause)
            for job, each in self._failed.items()
            if each.is_shown
        ]
