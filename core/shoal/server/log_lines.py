"""Writes the log of `shoald` to stderr, as text or JSON, without ever blocking the event loop."""

from __future__ import annotations

import json
import logging
import os
import queue
import threading
import time
from contextlib import suppress
from copy import copy
from typing import Any, Final

import msgspec

from shoal.base.text import escape_controls, escape_json_controls
from shoal.config import Config
from shoal.observe.recent_log import RecentLog
from shoal.system.log_rate_limit import AUDIT_LOGGER, ENDED_AFTER_S, LogRateLimiter
from shoal.system.safe_output import STDERR

MAX_BUFFERED_LINES: Final = 1000
"""The maximum number of lines that are buffered while stderr blocks."""
CLOSE_S: Final = 1.0
"""The timeout for each of the two waits at exit: for space in the buffer, and for the buffer to be written."""


def configure_logging(config: Config) -> PrintingHandler:
    """Send all log lines to stderr, and return the handler.

    Print any other output with the handler's `put`, so that it stays in order with the log lines.
    """
    handler = PrintingHandler()
    handler.setFormatter(JsonFormatter() if config.log_format == "json" else TextFormatter())
    logging.basicConfig(level=config.log_level.upper(), handlers=[handler], force=True)
    return handler


class TextFormatter(logging.Formatter):
    """Formats a log record as text, escaped so that a message cannot forge another record or control a terminal.

    The message always takes one line. The lines of a traceback are indented.
    """

    def format(self, record: logging.LogRecord) -> str:
        lines = [f"{self.formatTime(record)} {record.levelname:<7} {record.name} {record.getMessage()}"]
        if record.exc_info:
            lines += (f"    {line}" for line in self.formatException(record.exc_info).split("\n"))
        return "\n".join(map(escape_controls, lines))


class JsonFormatter(logging.Formatter):
    """Formats each log record as a JSON object on one line."""

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "time": round(record.created, 6),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        line |= {"telemetry": values} if (values := getattr(record, "telemetry", None)) else {}
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        try:
            return escape_json_controls(msgspec.json.encode(line, enc_hook=repr)).decode()
        except UnicodeEncodeError:  # The line quotes a file name or a header that is not UTF-8.
            return json.dumps(line, default=repr, separators=(",", ":"))


class PrintingHandler(logging.Handler):
    """Writes log lines in its own thread, because a pipe or a terminal may block for a long time.

    - Repeated lines are rate limited, except at debug level and in the audit log. The next similar line reports how
      many were suppressed.
    - If the buffer is full or a write fails, lines are lost. The next line written reports how many.
    """

    def __init__(self) -> None:
        super().__init__()
        self.recent = RecentLog()
        self._repeats: LogRateLimiter[logging.LogRecord] = LogRateLimiter(time.monotonic)
        # An item is a file descriptor and a line. An empty line only wakes the writer thread, and None ends it.
        self._buffer: queue.Queue[tuple[int, str] | None] = queue.Queue(MAX_BUFFERED_LINES)
        self._repeats_lock = threading.Lock()
        # These count the lines lost to a full buffer, those lost to a failed write, and the losses reported so far.
        self._dropped = 0
        self._failed = 0
        self._reported = 0
        self._thread = threading.Thread(target=self._write_all, name="shoal-log", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if record.levelno > logging.DEBUG and record.name != AUDIT_LOGGER:
                message = f"{record.name} {record.getMessage()}"
                with self._repeats_lock:
                    was_idle = not self._repeats.has_suppressed
                    left_out_before = self._repeats.count(message, record)
                # None means that this line is suppressed. The writer thread prints the last such line once the repeats
                # end, but if none was suppressed before, that thread is waiting without a timeout.
                if left_out_before is None:
                    if was_idle:
                        self._wake()
                    return
                if left_out_before:
                    record = _with_count(record, left_out_before)
            self._print(record)
        except Exception:  # noqa: BLE001 - as in every handler, a bad record is reported, not raised
            self.handleError(record)

    def _print(self, record: logging.LogRecord) -> None:
        self.put(self.format(record))
        self.recent.add_record(record)

    def put(self, line: str, descriptor: int = STDERR) -> None:
        """Queue a line for the writer thread. The line is dropped if the buffer is full."""
        try:
            self._buffer.put_nowait((descriptor, line))
        except queue.Full:
            self._dropped += 1

    def close(self) -> None:
        """Write the buffered lines, but give up after a short timeout."""
        if self._thread.is_alive():
            with suppress(queue.Full):
                self._buffer.put(None, timeout=CLOSE_S)
                self._thread.join(CLOSE_S)
        super().close()

    def _write_all(self) -> None:
        while (item := self._next()) is not None:
            descriptor, line = item
            if not line:
                continue
            lost = self._dropped + self._failed
            if lost > self._reported:
                line = f"{self._loss(lost - self._reported)}\n{line}"
            try:
                _write(descriptor, f"{line}\n".encode("utf-8", "backslashreplace"))
            except OSError:
                self._failed += 1
            else:
                self._reported = lost

    def _wake(self) -> None:
        """Wake the writer thread, so that it recomputes its timeout."""
        self.put("")

    def _next(self) -> tuple[int, str] | None:
        """Wait for the next log line to print, and return it.

        Repeated lines are suppressed. Once a line has stopped repeating, this method queues its last occurrence for
        printing.
        """
        while True:
            with self._repeats_lock:
                ended_repeats = self._repeats.take_ended()
                still_repeating = self._repeats.has_suppressed
            for record, suppressed in ended_repeats:
                self._print(_with_count(record, suppressed) if suppressed else record)
            with suppress(queue.Empty):
                return self._buffer.get(timeout=ENDED_AFTER_S if still_repeating else None)

    def _loss(self, count: int) -> str:
        text = "%d log lines before this one could not be written"
        return self.format(logging.LogRecord(__name__, logging.WARNING, __file__, 0, text, (count,), None))


def _with_count(record: logging.LogRecord, suppressed: int) -> logging.LogRecord:
    counted = copy(record)
    counted.msg, counted.args = "%s (%d more like this were left out)", (record.getMessage(), suppressed)
    return counted


def _write(descriptor: int, content: bytes) -> None:
    while content:
        content = content[os.write(descriptor, content) :]
