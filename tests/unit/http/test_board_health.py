"""Tests that a board's disk usage is calculated in the same way as by `df`."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from shoal.http.board_health import read_health
from shoal_device.readings import PsutilBoard


def test_blocks_that_are_reserved_for_root_count_as_neither_used_nor_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "disk_usage", lambda _: SimpleNamespace(total=1000, used=200, free=600))
    disk = read_health(tmp_path, 0).disk
    assert (disk.used_ratio, disk.used_percent()) == (0.25, 25)
    assert [space.used_percent for space in PsutilBoard(tmp_path)._disks().values()] == [25]
