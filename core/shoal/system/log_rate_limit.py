"""Rate-limits log messages that repeat because a condition persists or an operation is retried."""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

T = TypeVar("T")

AUDIT_LOGGER: Final = "shoal.audit"
"""Each of this logger's lines records another change, so none is suppressed as a repeat."""
FREE: Final = 3
"""How many times a message may be logged before it is rate-limited."""
PAUSE_S_MIN: Final = 60.0
PAUSE_S_MAX: Final = 86_400.0
QUIET_S: Final = 600.0
"""The rate limit of a log message is reset once the message has not occurred for this long."""
ENDED_AFTER_S: Final = 60.0
"""Once a message has stopped repeating for this long, its last suppressed occurrence is logged after all.

The log then shows the final state.
"""
REMEMBERED_MAX: Final = 512

_NUMBERS: Final = re.compile(r"(?<![\w-])[0-9]+(?![\w-])")
"""Matches only standalone numbers, so that messages about `board-1` and `board-2` are not treated as repeats."""


@dataclass(slots=True)
class _Repeats(Generic[T]):
    times: int = 0
    """How often the message was logged."""
    pause_s: float = PAUSE_S_MIN
    """The length of the next pause."""
    suppressed: int = 0
    last: T | None = None
    """The latest suppressed record, or None if none is waiting to be reported."""
    last_s: float = 0.0
    """When the message last occurred, whether it was logged or not."""
    until_s: float = 0.0
    """The message is suppressed until this time."""


class LogRateLimiter(Generic[T]):
    """Suppresses repeated log messages.

    Messages that differ only in numbers count as repeats, since ports, times and counts vary while a condition lasts.
    The first three occurrences are logged. After that, the minimum interval is one minute, and doubles up to a day.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._repeats: OrderedDict[str, _Repeats[T]] = OrderedDict()

    def count(self, line: str, record: T) -> int | None:
        """Count an occurrence of the message `line`, and return None if the message should be suppressed.

        Otherwise return how many repeats were suppressed since the message was last logged. A suppressed `record` is
        kept, so that the `take_ended` method can return it later.
        """
        now_s = self._now_s()
        kind = _NUMBERS.sub("0", line)
        repeats = self._repeats.pop(kind, None)
        if repeats is None or now_s - repeats.last_s > QUIET_S:
            repeats = _Repeats()
        self._repeats[kind] = repeats
        if len(self._repeats) > REMEMBERED_MAX:
            self._repeats.popitem(last=False)
        repeats.last_s = now_s
        if now_s < repeats.until_s:
            repeats.suppressed += 1
            repeats.last = record
            return None
        repeats.times += 1
        if repeats.times >= FREE:
            repeats.until_s = now_s + repeats.pause_s
            repeats.pause_s = min(2 * repeats.pause_s, PAUSE_S_MAX)
        suppressed = repeats.suppressed
        repeats.suppressed = 0
        repeats.last = None
        return suppressed

    @property
    def has_suppressed(self) -> bool:
        """Whether any message has a suppressed occurrence that has not been reported yet."""
        return any(repeats.last is not None for repeats in self._repeats.values())

    def take_ended(self) -> list[tuple[T, int]]:
        """Return and clear the suppressed log messages that have not recurred for `ENDED_AFTER_S`.

        Each result is a pair: the last suppressed record, and how many earlier repeats were suppressed.
        """
        found = []
        for repeats in self._repeats.values():
            if repeats.last is not None and self._now_s() - repeats.last_s >= ENDED_AFTER_S:
                found.append((repeats.last, repeats.suppressed - 1))
                repeats.suppressed = 0
                repeats.last = None
        return found
