"""The paths that only macOS or Windows takes."""

from __future__ import annotations

import errno
import fcntl
import os
from contextlib import closing
from pathlib import Path

import pytest

from shoal.base.portable import files, locks
from shoal.storage.tables.database import open_connection

F_FULLFSYNC = 51


def syncs_on_macos(monkeypatch, failure: int = 0) -> list[object]:
    calls = []

    def control(_descriptor: int, command: int) -> None:
        calls.append(command)
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    return calls


def test_every_sync_on_macos_empties_the_cache_of_the_drive(tmp_path: Path, monkeypatch) -> None:
    calls = syncs_on_macos(monkeypatch)
    files.sync_data(0)
    files.sync_all(0)
    files.sync_entries(tmp_path)
    assert calls == [F_FULLFSYNC] * 3


def test_a_share_without_the_full_sync_gets_the_plain_one(monkeypatch) -> None:
    calls = syncs_on_macos(monkeypatch, errno.ENOTSUP)
    files.sync_data(0)
    assert calls == [F_FULLFSYNC, "fsync"]


def test_a_failed_full_sync_is_not_hidden_by_a_plain_one(monkeypatch) -> None:
    syncs_on_macos(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        files.sync_data(0)


def test_sqlite_uses_the_full_sync(tmp_path: Path) -> None:
    with closing(open_connection(tmp_path / "a.db", cache_bytes=0)) as connection:
        assert connection.pragma("fullfsync") == connection.pragma("checkpoint_fullfsync") == 1


def test_allocating_without_the_calls_of_linux_takes_space_and_keeps_content(
    tmp_path: Path, monkeypatch
) -> None:
    for name in ("posix_fallocate", "pread", "pwrite"):
        monkeypatch.delattr(os, name)
    size = 2**20 + 100
    with (tmp_path / "a").open("w+b") as file:
        files.write_at(file.fileno(), b"kept", 1)
        for wanted in (size, 2):
            files.allocate(file.fileno(), wanted)
        assert files.read_at(file.fileno(), size, 1) == b"kept".ljust(size - 1, b"\0")
        assert os.fstat(file.fileno()).st_blocks * 512 >= size


def test_a_lock_on_windows_excludes_others_until_it_is_released(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(locks, "IS_POSIX", False)
    with (tmp_path / "lock").open("ab") as one, (tmp_path / "lock").open("ab") as other:
        for first, second in ((one, other), (other, one)):
            with locks.holding(first), pytest.raises(BlockingIOError), locks.holding(second):
                pass
    assert [each.stat().st_size for each in tmp_path.iterdir()] == [0]


def test_only_windows_has_com_ports(monkeypatch) -> None:
    assert not files.is_com_port(Path("COM3"))
    monkeypatch.setattr(files, "IS_POSIX", False)
    names = ["COM3", "com12", r"\\.\COM12", "COM3.bin"]
    assert [name for name in names if not files.is_com_port(Path(name))] == ["COM3.bin"]
