"""Reads which removed events a request accepts. The Python client says so in a header, which 0.10 ignores."""

from __future__ import annotations

from typing import Final

from shoal.errors import InvalidRequest
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import whole
from shoal.store.common.checks import check_range
from shoal.store.common.gaps import ACCEPT_REMOVALS, EXISTING
from shoal.store.reads.gaps import GapWatch
from shoal.types import MAX_VERSION

HEADER: Final = ACCEPT_REMOVALS
_NAME: Final = "accept_removals"


def watch(call: Call, parameter: str | None) -> GapWatch | None:
    """Return what ends a tail at a gap, or None if the request does not ask for that. Raises InvalidRequest."""
    if (given := parameter or call.header(HEADER)) is None:
        return None
    if given == EXISTING:
        return GapWatch(None)
    accepted = whole(_NAME, given)
    check_range(_NAME, accepted, 0, MAX_VERSION)
    return GapWatch(accepted)


def of_page(call: Call, parameter: str | None) -> int:
    """Return the removals that a page does not report. Raises InvalidRequest."""
    accepted = (watch(call, parameter) or GapWatch(0)).accepted
    if accepted is None:
        raise InvalidRequest(f"only a live tail takes {EXISTING!r}: pass a page's `removals`", pointer=_NAME)
    return accepted
