"""Marks the reads whose events are copied elsewhere, so that their hashes are checked on the way.

An ordinary read skips that check. A copy must not, because nobody could later tell that an event in it is altered.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

COPYING: Final = ContextVar("copying", default=False)


@contextmanager
def copying(*, wanted: bool = True) -> Iterator[None]:
    """Check the hashes of the events that the enclosed reads return, also if a remote store serves them."""
    token = COPYING.set(wanted)
    try:
        yield
    finally:
        COPYING.reset(token)
