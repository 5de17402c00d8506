"""Keeps the last lines of the log in memory, for administrators who have no shell on the board."""

from __future__ import annotations

import logging
import re
import threading
from collections import deque
from typing import Final

import msgspec

from shoal.base.text import escape_controls
from shoal.types import timestamp

LINES: Final = 200
MESSAGE_BYTES: Final = 1_000

# shoal logs no secret itself, but a message can quote a path or an address into which somebody has pasted one.
_SECRETS: Final = re.compile(r"shoal_[0-9a-f]{16,}|shoaljoin-[\w=-]+|(?<=://)[^\s/]+(?=@)")


class LogLine(msgspec.Struct, frozen=True):
    """A line of the log. `number` counts from 1 at each start of the process, and `level` is in lower case."""

    number: int
    time: str
    level: str
    message: str


class RecentLog:
    """The last `LINES` lines, each cut to `MESSAGE_BYTES`. Any thread may use it."""

    def __init__(self) -> None:
        self._lines: deque[LogLine] = deque(maxlen=LINES)
        self._count = 0
        self._lock = threading.Lock()

    def add(self, epoch_us: int, level: str, message: str) -> None:
        """Keep a line, after redacting access tokens, join tokens and credentials in URLs."""
        shown = _shortened(escape_controls(_SECRETS.sub("[hidden]", message)))
        with self._lock:
            self._count += 1
            self._lines.append(LogLine(self._count, timestamp(epoch_us), level, shown))

    def add_record(self, record: logging.LogRecord) -> None:
        """Add a log record. An exception is recorded only by its type, because its message could contain any data."""
        error = record.exc_info[0] if record.exc_info else None
        cause = "" if error is None else f" ({error.__name__})"
        self.add(int(record.created * 1e6), record.levelname.lower(), record.getMessage() + cause)

    def after(self, number: int) -> list[LogLine]:
        """Return the lines after line `number`.

        If `number` is beyond the last line, return all lines: the caller has probably kept it from before a restart.
        """
        with self._lock:
            return [line for line in self._lines if line.number > number or number > self._count]


def _shortened(message: str) -> str:
    encoded = message.encode("utf-8", "backslashreplace")
    if len(encoded) > MESSAGE_BYTES:
        encoded = encoded[: MESSAGE_BYTES - len("...")] + b"..."
    return encoded.decode("utf-8", "ignore")  # Truncation may have split a UTF-8 character.
