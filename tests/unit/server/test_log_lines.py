"""Tests that log lines are written by a background thread, and that any dropped lines are reported."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from pathlib import Path

from shoal.server.log_lines import MAX_BUFFERED_LINES, JsonFormatter, PrintingHandler, TextFormatter

FORGED = "a\n2026-01-01 00:00:00,000 ERROR   shoal the disk fails\x1b[2J\x9b\u2028\u202e\r"


def test_lines_dropped_while_the_pipe_is_full_are_reported_in_the_next_line(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    handler = PrintingHandler()
    handler.setFormatter(JsonFormatter())
    long = "x" * 100_000  # This exceeds the pipe's buffer, so the thread blocks on the first line.
    handler.put(long, writing)
    while handler._buffer.qsize():
        pass
    for _ in range(MAX_BUFFERED_LINES + 5):
        handler.put("a line", writing)
    with os.fdopen(reading, "rb") as lines:
        assert lines.readline() == long.encode() + b"\n"
        loss = json.loads(lines.readline())
        assert loss["message"] == "5 log lines before this one could not be written"
        assert [lines.readline() for _ in range(MAX_BUFFERED_LINES)] == [b"a line\n"] * MAX_BUFFERED_LINES
        handler.close()
        os.close(writing)
        assert lines.read() == b""


def test_a_record_with_wrong_format_arguments_does_not_raise(capfd) -> None:
    handler = PrintingHandler()
    handler.handle(logging.LogRecord("n", logging.INFO, "f", 1, "%d", ("text",), None))
    handler.close()
    handler.close()
    assert "Logging error" in capfd.readouterr().err


def test_a_process_whose_stderr_is_full_continues_and_keeps_its_exit_code() -> None:
    code = (
        "import sys; from shoal.system.safe_output import *; print_line('a'); print_line('b', sys.stdout);"
        "flush_or_discard(); sys.exit(3)"
    )
    with Path("/dev/full").open("wb") as full:
        ended = subprocess.run([sys.executable, "-c", code], stdout=full, stderr=full, check=False)
    assert ended.returncode == 3


def forged_record() -> logging.LogRecord:
    error = ValueError(FORGED)
    return logging.LogRecord("n", logging.INFO, "f", 1, "at %s", (FORGED,), (ValueError, error, None))


def test_text_in_a_message_or_a_traceback_cannot_pass_for_a_record() -> None:
    first, *traceback = TextFormatter().format(forged_record()).split("\n")
    assert first.endswith(f" INFO    n at {FORGED.encode('unicode_escape').decode()}")
    assert [line[:4] for line in traceback] == ["    "] * 2
    assert "".join(traceback).isprintable()


def test_a_json_record_keeps_every_character_and_escapes_control_characters() -> None:
    line = JsonFormatter().format(forged_record())
    assert line.isprintable()
    assert json.loads(line)["message"] == f"at {FORGED}"


def test_a_json_line_can_name_a_file_that_is_not_utf_8() -> None:
    name = os.fsdecode(b"/mnt/\xff")
    record = logging.LogRecord(
        "n", logging.ERROR, "f", 1, "%s is full", (name,), (OSError, OSError(name), None)
    )
    record.telemetry = {"path": name}
    line = json.loads(JsonFormatter().format(record))
    assert (line["message"], line["telemetry"]) == (f"{name} is full", {"path": name})
    assert name in line["traceback"]
