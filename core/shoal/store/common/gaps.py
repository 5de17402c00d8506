"""The errors of reads and tails whose events were removed, and the rule of which gaps a tail accepts."""

from __future__ import annotations

from typing import Final

from shoal.errors import BeginningRemoved
from shoal.types import Moment

ACCEPT_REMOVALS: Final = "Shoal-Accept-Removals"
"""The header that names the gaps which a page or a tail accepts: a page's `removals`, 0 for none, or `EXISTING`."""
EXISTING: Final = "existing"

_ALLOW: Final = "pass allow_removed=True if the remaining events are enough"


def gap_before(stream_id: str, first_version: int) -> BeginningRemoved:
    """Return the error for a read that needs events of a stream from before its first remaining one."""
    return BeginningRemoved(
        stream_id,
        first_version,
        f"retention or scavenging has removed the events of {stream_id!r} before version {first_version}: {_ALLOW}",
    )


def gap_after(after: int, through: int, stream_id: str = "", first_version: int = 0) -> BeginningRemoved:
    """Return the error for a read whose events after one position, and up to another, may have been removed."""
    events = f"events of {stream_id!r}" if stream_id else "events that the read may select"
    return BeginningRemoved(
        stream_id,
        first_version,
        f"retention or scavenging has removed {events}, after position {after} and up to {through}: {_ALLOW}",
        position=through,
    )


def accepted_at_start(after: int | None, since: Moment | None) -> int | None:
    """Return the removals that a new tail accepts: None for all that there are when it begins, or 0 for none."""
    return None if after == 0 or since is not None else 0
