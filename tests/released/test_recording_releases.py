"""Tests that the current code can record the sample data that later releases use in compatibility tests."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import pytest

from shoal.model.machine.commands import Command
from tests.support.released import data as kept
from tests.support.released.log import command_kinds, decide_again
from tests.support.released.recording import keep

KEPT_BYTES = 210_000


@pytest.mark.slow
def test_the_current_code_can_be_recorded_as_a_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kept, "FOLDER", tmp_path)
    keep("today", None)
    assert kept.released_commits() == ["today"]
    assert sum(path.stat().st_size for path in (tmp_path / "today").glob("*.xz")) < KEPT_BYTES
    summary = kept.read("today", "log.json")
    assert decide_again(kept.unpack("today", kept.LOG, tmp_path / "log"))["state"] == summary["state"]
    assert command_kinds(tmp_path / "log") == {kind.__name__ for kind in get_args(Command)}
    assert kept.read("today", "board.json")["answers"]
