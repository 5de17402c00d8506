"""The reasons with which a subscription's events are stored in the table `parked`.

The table has no column that says why the node has stored an event, or how many of its attempts count as failures. So
the beginning of the reason says that, and these texts must never change.
"""

from __future__ import annotations

import re
from typing import Final

from shoal.model.machine.commands import Parked

REASON_CHARS: Final = 1_000
NODE_STOPPED: Final = "the node stopped while the event was being delivered"
BEHIND_EARLIER: Final = "behind an earlier parked event of the same stream"
BEHIND_PARKED: Final = "behind the parked event at position "
BEHIND_FAILING: Final = "behind the failing event at position "

_RETRIED: Final = re.compile(r"is delivered again after ([0-9]{1,18}) failures: (.*)", re.DOTALL)
_OVERTAKEN: Final = "still unacknowledged after many later events were processed"
"""Releases up to 0.11 have stored this with events whose attempts were all failures."""


def is_behind(row: Parked) -> bool:
    """Return whether the event is stored only because an earlier event of its stream is."""
    return row.reason.startswith((BEHIND_EARLIER, BEHIND_PARKED, BEHIND_FAILING))


def after_failures(failures: int, last_error: str) -> str:
    """Return the reason for an event that the node delivers again by itself."""
    return f"is delivered again after {failures} failures: {last_error}"


def failures_of(row: Parked) -> tuple[int, str]:
    """Return the failures that count for a replay, and its last error. A requested replay begins without any."""
    if found := _RETRIED.fullmatch(row.reason):
        return min(int(found[1]), row.attempts), found[2]
    return (row.attempts if row.reason == _OVERTAKEN else 0), ""
