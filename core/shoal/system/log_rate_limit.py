"""Rate-limits log messages that repeat because a condition persists or an operation is retried."""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

T = TypeVar("T")

FREE: Final = 3
"""How often a message may be logged before it is rate-limited."""
PAUSE_S_MIN: Final = 60.0
PAUSE_S_MAX: Final = 86_400.0
QUIET_S: Final = 600.0
"""A message that has not occurred for this long counts as new."""
CALM_S: Final = 60.0
"""The last suppressed message is logged after this delay, so that the log shows the final state after flapping."""
REMEMBERED_MAX: Final = 512

_NUMBERS: Final = re.compile(r"(?<![\w-])[0-9]+(?![\w-])")
"""Matches only standalone numbers, so that `board-1` and `board-2` remain different."""


@dataclass(slots=True)
class _Repeats(Generic[T]):
    times: int = 0
    suppressed: int = 0
    last: T | None = None
    last_s: float = 0.0
    until_s: float = 0.0


class LogRateLimiter(Generic[T]):
    """Suppresses repeated messages. Numbers are ignored, since ports, times and counts vary while a state lasts.

    The first three are logged. After that the interval is one minute, and doubles up to a day.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._repeats: OrderedDict[str, _Repeats[T]] = OrderedDict()

    def count(self, line: str, record: T) -> int | None:
        """How many similar messages were suppressed since one was logged, or None if this one is suppressed too.

        `calm` returns `record` if this turns out to be the last suppressed message.
        """
        now_s, kind = self._now_s(), _NUMBERS.sub("0", line)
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
            repeats.until_s = now_s + min(PAUSE_S_MIN * 2 ** (repeats.times - FREE), PAUSE_S_MAX)
        suppressed, repeats.suppressed, repeats.last = repeats.suppressed, 0, None
        return suppressed

    @property
    def leaves_out(self) -> bool:
        """Whether a message has been suppressed since a similar one was logged."""
        return any(repeats.last is not None for repeats in self._repeats.values())

    def calm(self) -> list[tuple[T, int]]:
        """For each kind of message that has stopped: the last suppressed one, and how many others were suppressed."""
        found = []
        for repeats in self._repeats.values():
            if repeats.last is not None and self._now_s() - repeats.last_s >= CALM_S:
                found.append((repeats.last, repeats.suppressed - 1))
                repeats.suppressed, repeats.last = 0, None
        return found
