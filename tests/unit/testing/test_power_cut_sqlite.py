"""SQLite on the power-cut disk: each durability setting loses only what its documentation allows."""

from __future__ import annotations

import random
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import apsw
import pytest

from tests.support.disk import disk_state, power_cut_vfs
from tests.support.disk.power_cut import PowerCutDisk, scratch_root
from tests.support.disk.power_cut_images import Image, images
from tests.support.simulation.seeds import quick_first


@pytest.fixture
def scratch() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(dir=scratch_root()))
    yield path
    shutil.rmtree(path)


def run_sqlite(root: Path, synchronous: str) -> PowerCutDisk:
    """Runs sixty two-row transactions, with several kinds of WAL checkpoint. Marks each commit in the write log."""
    disk = PowerCutDisk(root)
    rng = random.Random(5)
    database = apsw.Connection(str(root / "test.db"), vfs=disk.vfs_name)
    for pragma in ("journal_mode=wal", f"synchronous={synchronous}", "wal_autocheckpoint=15"):
        database.execute(f"pragma {pragma}").fetchall()
    database.execute(
        "create table pair(id integer primary key, content blob); create index i on pair(content)"
    )
    for number in range(60):
        if number == 30:
            database.close()
            database = apsw.Connection(str(root / "test.db"), vfs=disk.vfs_name)
            database.execute(f"pragma synchronous={synchronous}")
        with database:
            for row in (2 * number, 2 * number + 1):
                database.execute("insert into pair values(?,?)", (row, rng.randbytes(500)))
        disk.mark(2 * number + 2)
        if number % 11 == 10:
            database.wal_checkpoint(
                mode=rng.choice((apsw.SQLITE_CHECKPOINT_PASSIVE, apsw.SQLITE_CHECKPOINT_TRUNCATE))
            )
            assert disk.unrecorded() == []
    database.close()
    assert disk.unrecorded() == []
    disk.close()
    return disk


def classify(image: Image) -> str:
    """Open the disk image's database with plain SQLite, and classify it as "ok", "lost", "partial" or "corrupt"."""
    acknowledged = max((mark for mark in image.marks if isinstance(mark, int)), default=0)
    database = apsw.Connection(str(image.path / "test.db"))
    try:
        database.execute("pragma mmap_size=0").fetchall()
        if database.execute("pragma integrity_check").get != "ok":
            return "corrupt"
        if not database.execute("select count(*) from sqlite_schema").get:
            return "lost" if acknowledged else "ok"
        rows, last = next(database.execute("select count(*), coalesce(max(id), -1) from pair"))
    except apsw.Error:
        return "corrupt"
    finally:
        database.close()
    if rows % 2 or last != rows - 1:
        return "partial"
    return "lost" if rows < acknowledged else "ok"


def classify_many(scratch: Path, synchronous: str, count: int = 500) -> Counter[str]:
    disk = run_sqlite(scratch / "live", synchronous)
    return Counter(classify(image) for image in images(disk.log, scratch / "image", count, seed=1))


@pytest.mark.slow
@pytest.mark.parametrize("count", quick_first([500, 1500]))
def test_sqlite_in_wal_mode_with_full_synchronous_loses_nothing(scratch: Path, count: int) -> None:
    assert set(classify_many(scratch, "full", count)) == {"ok"}


def test_sqlite_with_normal_synchronous_loses_commits_but_is_never_corrupt(scratch: Path) -> None:
    found = classify_many(scratch, "normal")
    assert set(found) == {"ok", "lost"}
    assert found["lost"] > 50


@pytest.mark.slow
def test_sqlite_that_never_syncs_is_caught_in_most_images(scratch: Path) -> None:
    found = classify_many(scratch, "off")
    assert found["corrupt"] > 50
    assert found["ok"] < 250


# ---------------------------------------------------------------------------------------------- mutants


def no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_state.DiskState, "_sync", lambda _self, _node: None)


def no_directory_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_state.DiskState, "_sync_dir", lambda _self, _node: None)


def no_directory_sync_by_sqlite(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(power_cut_vfs, "_DIRECTORY_SYNCED_WITH", 0)


@pytest.mark.parametrize("mutant", [no_sync, no_directory_sync, no_directory_sync_by_sqlite])
@pytest.mark.slow_sampled
def test_a_disk_that_forgets_what_was_synced_breaks_even_full_synchronous(
    mutant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch, scratch: Path
) -> None:
    mutant(monkeypatch)
    assert set(classify_many(scratch, "full")) > {"ok"}
