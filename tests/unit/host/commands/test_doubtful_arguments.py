"""Tests that commands say so when an argument cannot do what the user meant."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fixtures.cli import Shell


@pytest.mark.parametrize("command", ["read log", "query"])
def test_a_reversed_time_range_is_announced(command: str) -> None:
    shoal = Shell()
    shoal("append", "log", "noted", "7")
    warning = "--since is later than --until"
    assert warning in shoal(*command.split(), "--since", "1h", "--until", "2h").stderr
    assert warning not in shoal(*command.split(), "--since", "2h", "--until", "1h").stderr


def test_an_export_of_a_reversed_time_range_is_announced(tmp_path: Path) -> None:
    result = Shell()("export", str(tmp_path / "all.jsonl"), "--until", "2h", "--since", "1h")
    assert "--since is later than --until" in result.stderr


@pytest.mark.parametrize("start", [("--after", "0"), ("--since", "0")])
def test_tail_says_that_it_ignores_last(start: tuple[str, str]) -> None:
    shoal = Shell()
    shoal("append", "log", "noted", "7")
    assert "--last is ignored" in shoal("tail", *start, "--last", "10", "--count", "1").stderr
    assert "--last" not in shoal("tail", *start, "--count", "1").stderr


def test_an_empty_data_directory_name_is_announced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    create = ("tokens", "create", "--role", "admin", "--data-dir")
    assert "--data-dir is empty" in Shell()(*create, "").stderr
    assert "--data-dir is empty" not in Shell()(*create, ".").stderr


def test_restore_from_a_pipe_says_what_to_do(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"SHOALBAK\x01\0\0\0")
    os.close(writing)
    try:
        result = Shell()("restore", f"/dev/fd/{reading}", "--data-dir", str(tmp_path), code=2)
    finally:
        os.close(reading)
    assert "save the backup to a file" in result.stderr


@pytest.mark.slow
def test_closed_standard_files_cause_no_traceback(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "shoal_host.cli", "tokens", "create", "--role", "admin"]
    closing = ["sh", "-c", 'exec "$@" <&- >&-', "sh", *command, "--data-dir", str(tmp_path)]
    result = subprocess.run(closing, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert "stdout is closed" in result.stderr
