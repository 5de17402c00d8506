"""Optimistic concurrency: compares the version that a write expects with the version of its stream."""

from __future__ import annotations

from shoal.errors import WrongExpectedVersion
from shoal.model.machine.commands import Write
from shoal.model.machine.head import Head
from shoal.types import NO_STREAM, STREAM_EXISTS


def check_expected_version(write: Write, head: Head | None) -> None:
    """Raise WrongExpectedVersion unless the stream is at the version that `write` expects.

    The caller handles `ANY_VERSION`, and has already checked for a tombstone.
    """
    expected = write.expected_version
    # This is the common case: the stream's last version is the expected one, and it has not been deleted.
    if head is not None and head.visible_from <= expected == head.version:
        return
    actual = actual_version(head)
    if actual != expected and not (expected == STREAM_EXISTS and actual >= 0):
        raise WrongExpectedVersion(write.stream_id, expected, actual)


def actual_version(head: Head | None) -> int:
    """Return the stream's version as users see it: `NO_STREAM` if the stream does not exist or is deleted."""
    return NO_STREAM if head is None else head.actual
