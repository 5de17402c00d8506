"""Tests that the `shoal` commands can write files to network shares and FAT file systems.

These file systems cannot sync directories or restrict access to files. A node refuses to keep its data on them.
"""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import pytest

from shoal.storage.disk.files import RealFiles
from shoal.system.durable import allowing_shares, write_durably
from shoal_host.terminal.atomic_file import make_private, new_file
from shoal_host.terminal.exits import Failure
from tests.support.fixtures.cli import Shell


def fail_directory_syncs(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    real = os.fsync

    def fsync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(code, os.strerror(code))
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOTSUP, errno.ENOENT, errno.EACCES])
def test_a_backup_needs_no_sync_of_its_directory(tmp_path: Path, monkeypatch, code: int) -> None:
    fail_directory_syncs(monkeypatch, code)
    with new_file(tmp_path / "monday") as file:
        file.write(b"whole")
    assert [(each.name, each.read_bytes()) for each in tmp_path.iterdir()] == [("monday", b"whole")]


def test_a_real_error_is_reported_and_leaves_no_file(tmp_path: Path, monkeypatch) -> None:
    fail_directory_syncs(monkeypatch, errno.EIO)
    with pytest.raises(Failure, match="Input/output error"), new_file(tmp_path / "monday") as file:
        file.write(b"whole")
    assert [*tmp_path.iterdir()] == []


def test_keys_can_be_on_a_share_but_the_files_of_a_node_cannot(tmp_path: Path, monkeypatch) -> None:
    fail_directory_syncs(monkeypatch, errno.EINVAL)
    shoal = Shell()
    shoal("ca", "init", "--cluster-id", "reef", "--ca-dir", str(tmp_path / "ca"))
    shoal("ca", "issue", "board-1", "--ca-dir", str(tmp_path / "ca"), "--to", str(tmp_path / "card"))
    assert (tmp_path / "card/cert.pem").exists()
    with pytest.raises(OSError, match="Invalid argument"):
        write_durably(tmp_path / "tokens", b"")
    with allowing_shares(), pytest.raises(OSError, match="Invalid argument"):
        RealFiles().sync_dir(tmp_path)


def test_a_file_that_cannot_be_made_private_is_reported(tmp_path: Path, monkeypatch, capsys) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))

    tmp_path.chmod(0o755)
    monkeypatch.setattr(Path, "chmod", refuse)
    make_private(tmp_path, 0o700)
    assert "does not restrict who can read it" in capsys.readouterr().err


def test_a_missing_directory_is_named_instead_of_the_temporary_file(tmp_path: Path) -> None:
    with pytest.raises(Failure, match="usb does not exist"), new_file(tmp_path / "usb" / "monday"):
        pass
