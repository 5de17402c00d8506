"""Tests that the log prints new lines, and suppresses lines that keep repeating."""

from __future__ import annotations

import logging
import os

import pytest

from shoal.server import log_lines
from shoal.server.log_lines import PrintingHandler
from shoal.system import log_rate_limit
from shoal.system.log_rate_limit import ENDED_AFTER_S, QUIET_S, REMEMBERED_MAX, LogRateLimiter


class Log:
    """Records the printed lines, each with the number of lines that were suppressed before it."""

    def __init__(self) -> None:
        self.now_s = 1000.0
        self.repeats: LogRateLimiter[str] = LogRateLimiter(lambda: self.now_s)
        self.printed: list[tuple[str, int]] = []

    def emit(self, line: str) -> None:
        left_out = self.repeats.count(line, line)
        if left_out is not None:
            self.printed.append((line, left_out))


@pytest.mark.slow
def test_a_line_repeated_for_a_weekend_is_printed_a_few_times_with_counts() -> None:
    log = Log()
    seconds = 60 * 3600
    for second in range(seconds):
        log.now_s += 1
        log.emit(f"nobody at 10.0.0.7:{30_000 + second}")
    assert len(log.printed) == 15
    assert sum(1 + left_out for _, left_out in log.printed) <= seconds
    assert [left_out for _, left_out in log.printed[:5]] == [0, 0, 0, 59, 119]


def test_other_lines_are_still_printed_and_a_quiet_period_resets_the_limit() -> None:
    log = Log()
    for _ in range(10):
        log.emit("down")
    log.emit("up")
    assert [line for line, _ in log.printed] == ["down", "down", "down", "up"]
    log.now_s += QUIET_S + 1
    log.emit("down")
    assert log.printed[-1] == ("down", 0)


def test_the_last_suppressed_line_is_printed_after_a_quiet_period() -> None:
    """The last of several repeated messages shows the current state, so rate limiting must not drop it."""
    log = Log()
    for second in range(20):
        log.now_s += 1
        log.emit(f"up {second}")
        log.emit(f"down {second}")
    assert log.repeats.has_suppressed
    assert log.repeats.take_ended() == []
    log.now_s += ENDED_AFTER_S
    assert log.repeats.take_ended() == [("up 19", 16), ("down 19", 16)]
    assert not log.repeats.has_suppressed
    assert log.repeats.take_ended() == []


def test_names_that_contain_digits_are_distinguished() -> None:
    log = Log()
    for name in ("n1", "board-2", "board-3", "8f3a"):
        for _ in range(3):
            log.emit(f"{name} leads")
    assert len(log.printed) == 12
    log.emit("n1 leads")
    assert len(log.printed) == 12


def test_the_number_of_remembered_lines_is_bounded() -> None:
    log = Log()
    for number in range(REMEMBERED_MAX + 50):
        log.emit("x" * number)
    assert len(log.repeats._repeats) == REMEMBERED_MAX


def test_the_handler_suppresses_repeated_lines_except_at_debug_level(capfd) -> None:
    handler = PrintingHandler()
    for level in (logging.WARNING, logging.DEBUG):
        for port in range(8):
            handler.handle(logging.LogRecord("n", level, "f", 1, "line %d", (port,), None))
    handler.close()
    assert capfd.readouterr().err.split("\n")[:-1] == [
        "line 0", "line 1", "line 2", *(f"line {port}" for port in range(8)),
    ]  # fmt: skip


def test_the_handler_prints_the_last_suppressed_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rate_limit, "ENDED_AFTER_S", 0.05)
    monkeypatch.setattr(log_lines, "ENDED_AFTER_S", 0.05)
    reading, writing = os.pipe()
    monkeypatch.setattr(PrintingHandler.put, "__defaults__", (writing,))
    handler = PrintingHandler()
    for port in range(8):
        handler.handle(logging.LogRecord("n", logging.WARNING, "f", 1, "line %d", (port,), None))
    with os.fdopen(reading) as lines:
        printed = [lines.readline() for _ in range(4)]
        handler.close()
    os.close(writing)
    assert printed == ["line 0\n", "line 1\n", "line 2\n", "line 7 (4 more like this were left out)\n"]


def test_a_line_that_repeats_for_years_is_still_printed_daily(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rate_limit, "QUIET_S", 2 * log_rate_limit.PAUSE_S_MAX)
    log = Log()
    for _ in range(1_100):
        log.now_s += log_rate_limit.PAUSE_S_MAX
        log.emit("down")
    assert len(log.printed) == 1_100
