"""Large temporary files avoid /tmp, and an error names the disk that is full."""

from __future__ import annotations

import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from shoal.storage.transfer.pieces import open_joined
from shoal_host.event_files import csv_export
from shoal_host.event_files.spool import Scratch
from tests.support.fixtures.cli import Shell


@pytest.fixture
def full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The temporary directory, in which no buffer can be written."""
    place, real = tmp_path / "full", tempfile.TemporaryFile

    def temporary(**options):
        return Path("/dev/full").open("w+b") if options["dir"] in {None, str(place)} else real(**options)

    place.mkdir()
    monkeypatch.setenv("TMPDIR", str(place))
    monkeypatch.setattr(tempfile, "TemporaryFile", temporary)
    monkeypatch.setattr(csv_export, "MEMORY_BYTES", 1)
    return place


def test_a_table_needs_the_temporary_directory_only_without_an_output_file(full: Path) -> None:
    shoal = Shell()
    shoal("append", "bed", "measured", "1")
    assert "1 events" in shoal("export", str(full.parent / "a.csv")).stdout
    assert f"no space for {full / 'a.csv'}" in shoal("export", str(full / "a.csv"), code=1).stderr
    with closing(csv_export.EventTable()) as table, pytest.raises(OSError, match="TMPDIR") as caught:
        table.take([])
    assert str(full) in str(caught.value)


def test_an_import_names_the_temporary_directory(full: Path) -> None:
    scratch = Scratch("CREATE TABLE rows (row BLOB); PRAGMA max_page_count = 2")
    with closing(scratch), pytest.raises(OSError, match="TMPDIR") as caught:
        scratch.write("INSERT INTO rows VALUES (?)", [(bytes(10_000),)])
    assert str(full) in str(caught.value)


def test_an_upload_can_resume_anywhere_in_several_files(tmp_path: Path) -> None:
    for name, content in {"a": b"01", "a.piece1": b"2", "b": b"", "c": b"345"}.items():
        (tmp_path / name).write_bytes(content)
    for start in range(8):
        with open_joined(*(tmp_path / name for name in "abc")) as joined:
            joined.seek(start)
            assert joined.read(4) == b"012345"[start : start + 4]
