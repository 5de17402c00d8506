"""Tests that `GET /v1/log` returns a limited amount of text, and no secrets."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from shoal.observe.recent_log import MESSAGE_BYTES, RecentLog
from shoal.security.tokens import TokenFile
from shoal.server.log_lines import PrintingHandler


def kept(message: str) -> str:
    log = RecentLog()
    log.add(0, "info", message)
    return log.after(0)[0].message


@pytest.mark.parametrize(("after", "first"), [(0, 51), (240, 241), (250, 251), (251, 51)])
def test_the_last_200_lines_are_kept(after: int, first: int) -> None:
    log = RecentLog()
    for _ in range(250):
        log.add(0, "info", "a line")
    assert [line.number for line in log.after(after)] == list(range(first, 251))


@pytest.mark.parametrize("character", ["x", "€", "\udcff"], ids=ascii)
def test_a_long_message_is_cut_to_valid_text(character: str) -> None:
    message = kept(character * 5_000)
    assert MESSAGE_BYTES - 3 <= len(message.encode()) <= MESSAGE_BYTES
    assert message.endswith("...")


def test_secrets_are_hidden(tmp_path: Path) -> None:
    assert kept(f"GET /{TokenFile(tmp_path).add('admin')} failed") == "GET /[hidden] failed"
    assert kept("no file shoaljoin-1-a_B-c== here") == "no file [hidden] here"
    assert kept("mqtt://ann:p@ss@broker/a@b") == "mqtt://[hidden]@broker/a@b"


def test_a_repeated_error_does_not_push_other_lines_out_and_shows_only_its_type() -> None:
    handler = PrintingHandler()
    handler.handle(logging.LogRecord("n", logging.INFO, "f", 1, "%d stores", (2,), None))
    error = (KeyError, KeyError("a password"), None)
    for _ in range(300):
        handler.handle(logging.LogRecord("n", logging.ERROR, "f", 1, "it failed", (), error))
    handler.close()
    lines = [(line.level, line.message) for line in handler.recent.after(0)]
    assert lines[:2] == [("info", "2 stores"), ("error", "it failed (KeyError)")]
