"""Tests that `shoal verify` finds what a restore would refuse, and names files of other kinds."""

from __future__ import annotations

import asyncio
import gzip
import json
import lzma
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from shoal.accel import archive
from shoal.errors import DatabaseCorrupt, ShoalError
from shoal.node.backups.restore import restore
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.storage.transfer.backup_file import BackupFile, BackupWriter
from shoal.storage.transfer.chunk_format import Body, ChunkReader, ChunkWriter, Events, Rows
from shoal.storage.transfer.verify_backups import verify_backups
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.group import main
from tests.support.fixtures.backups import back_up, fill
from tests.support.fixtures.nodes import events, opened, small
from tests.support.released import data as kept


def verify(*arguments: object, code: int) -> Result:
    result = CliRunner().invoke(main, ["verify", *map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("made")

    async def make() -> None:
        async with opened(small(folder / "board")) as node:
            await fill(node)
            monday = await back_up(node, folder / "monday")
            await node.store("main").streams.append("a", ANY_VERSION, events(3))
            await node.store("main").streams.delete("d", force=True)
            await back_up(node, folder / "tuesday", monday)

    asyncio.run(make())
    return folder


@pytest.fixture
def monday(made: Path, tmp_path: Path) -> Path:
    return Path(shutil.copy(made / "monday", tmp_path))


@pytest.fixture
def tuesday(made: Path, tmp_path: Path) -> Path:
    return Path(shutil.copy(made / "tuesday", tmp_path))


def flipped(content: bytes, at: int, bit: int = 2) -> bytes:
    changed = bytearray(content)
    changed[at] ^= bit
    return bytes(changed)


def bodies_of(path: Path) -> list[Body]:
    return [*map(ChunkReader().read, BackupFile(path).chunks())]


def rewrite(path: Path, bodies: list[Body], **foot: Any) -> None:
    """Replace a backup's chunks, with correct checksums, as if the node had read damaged data."""
    old, writer, chunks = BackupFile(path), BackupWriter(), ChunkWriter()
    parts = [writer.head(old.head), *(writer.chunk(chunks.write(body)) for body in bodies)]
    path.write_bytes(b"".join([*parts, writer.foot(replace(old.foot, **foot))]))


@pytest.mark.slow
def test_a_chain_is_counted_as_it_would_be_restored(monday: Path, tuesday: Path) -> None:
    assert "the backup is intact: 2 stores, 10 streams, 24 events" in verify(monday, code=0).output
    for given in ((monday, tuesday), (tuesday,)):
        document = json.loads(verify(*given, "--json", code=0).stdout)
        assert (document["ok"], document["events"], document["files"]) == (
            True,
            23,
            [str(monday), str(tuesday)],
        )


def test_an_increment_is_not_called_good_without_its_base(monday: Path, tuesday: Path) -> None:
    assert "pass it directly after" in verify(tuesday, monday, code=2).output
    renamed = monday.rename(monday.with_name("renamed"))
    assert "'monday'" in verify(tuesday, code=2).output
    verify(renamed, tuesday, code=0)
    monday.write_bytes(renamed.read_bytes()[:-1])
    assert f"{monday}: it does not match" in verify(tuesday, code=7).output


@pytest.mark.parametrize("commit", kept.commits_from(2))
def test_the_backup_of_a_release_is_intact(commit: str, tmp_path: Path) -> None:
    (tmp_path / "old").write_bytes(lzma.decompress((kept.FOLDER / commit / kept.BACKUP).read_bytes()))
    verify(tmp_path / "old", code=0)


def test_damage_anywhere_in_the_file_is_called_damage(monday: Path) -> None:
    whole = monday.read_bytes()
    places = [*range(14), len(whole) // 2, len(whole) - 33, len(whole) - 1]
    padded = whole[:-32] + b"\0"
    for damaged in (
        *(flipped(whole, at) for at in places),
        *(whole[:at] for at in places[1:]),
        whole + b"\0",
        whole + whole,
        bytes(512) + whole[512:],
        padded + sha256(padded).digest(),
    ):
        monday.write_bytes(damaged)
        document = json.loads(verify(monday, "--json", code=7).stdout)
        assert (document["ok"], document["problems"][0]["where"]) == (False, str(monday))


def test_a_backup_of_a_later_release_is_not_called_damaged(monday: Path) -> None:
    manifest, *rest = bodies_of(monday)
    rewrite(monday, [replace(manifest, schemas=(99, 99)), *rest])
    assert "install that release" in verify(monday, code=1).output
    monday.write_bytes(b"SHOALBAK\2\0\0\0" + bytes(100))
    assert "install the release" in verify(monday, code=1).output


def test_a_changed_event_and_a_wrong_footer_are_found_behind_a_correct_digest(monday: Path) -> None:
    bodies = bodies_of(monday)
    rewrite(monday, bodies, index=1)
    assert "its footer names 1" in verify(monday, code=7).output
    next(body for body in bodies if isinstance(body, Events)).rows[1][8] = b"13"
    rewrite(monday, bodies)
    assert "stream 'a', version 1: the event is not what was stored" in verify(monday, code=7).output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        ("UPDATE tag SET name = 'other' WHERE name = 't'", "one of its tags is missing"),
        ("REPLACE INTO clock_block VALUES (0, 1, 2)", "the time index does not agree"),
        ("UPDATE snapshot SET data = x'31'", "snapshot of 'a' at 2"),
    ],
)
def test_the_backup_of_a_damaged_database_is_refused_or_found_damaged(
    made: Path, tmp_path: Path, monkeypatch, damage: str, problem: str
) -> None:
    board = shutil.copytree(made / "board", tmp_path / "board")
    with closing(apsw.Connection(str(next(board.rglob("second*.db"))))) as database:
        database.execute(damage)

    async def make(board: Path) -> BackupFile:
        async with opened(small(board)) as node:
            return await back_up(node, tmp_path / "backup")

    with pytest.raises(DatabaseCorrupt, match="no usable backup"):
        asyncio.run(make(shutil.copytree(board, tmp_path / "copy")))
    # Earlier releases made such a backup.
    monkeypatch.setattr("shoal.storage.transfer.exporter.Exporter._stop_at", lambda *_: None)
    backup = asyncio.run(make(board))
    assert problem in verify(backup.path, code=7).output
    with pytest.raises(ShoalError):
        restore([backup], small(tmp_path / "restored"), Dependencies(), lambda _: None)


def mistakes(path: Path) -> Iterator[list[Body]]:
    """Yield the chunks of a backup with one mistake each: a missing chunk, a missing row or a wrong value."""
    for number, body in enumerate(bodies_of(path)[1:], start=1):
        bodies = bodies_of(path)
        yield bodies[:number] + bodies[number + 1 :]
        for row in range(len(body.rows)) if isinstance(body, Events | Rows) else ():
            bodies = bodies_of(path)
            del bodies[number].rows[row]
            yield bodies
            for column, value in enumerate(body.rows[row]) if isinstance(body, Events) else ():
                bodies = bodies_of(path)
                bodies[number].rows[row][column] = value + 1 if isinstance(value, int) else b"x"
                yield bodies


@pytest.mark.slow
@pytest.mark.parametrize(
    "count", [3, pytest.param(None, marks=[pytest.mark.soak, pytest.mark.timeout(600)])], ids=["some", "all"]
)
def test_verify_and_restore_agree_on_mistakes(monday: Path, tmp_path: Path, count: int | None) -> None:
    cases = [*mistakes(monday)]
    verify(monday, code=0)
    for bodies in Random(1).sample(cases, count or len(cases)):
        rewrite(monday, bodies)
        try:
            restore([BackupFile(monday)], small(tmp_path / "restored"), Dependencies(), lambda _: None)
        except ShoalError:
            verify(monday, code=7)
        else:  # The mistake is in a deleted event.
            verify(monday, code=0)
        shutil.rmtree(tmp_path / "restored")


@pytest.mark.slow
async def test_no_event_is_written_to_disk(tmp_path: Path) -> None:
    async with opened(small(tmp_path / "board")) as node:
        for _ in range(4):
            await node.store("main").streams.append("s", ANY_VERSION, [NewEvent("t", "x" * 10_000)] * 50)
        backup = await back_up(node, tmp_path / "backup")
    scratch, sizes = tmp_path / "scratch", []

    def measure(chunk_bytes: int) -> None:
        if chunk_bytes:
            sizes.append(sum(path.stat().st_size for path in scratch.rglob("*")))

    await asyncio.to_thread(scratch.mkdir)
    found = await asyncio.to_thread(verify_backups, [backup], scratch, RealFiles(), measure)
    assert (found.problems, found.events) == ([], 200)
    assert max(sizes) < 1_000_000
    assert sizes[-1] == sizes[len(sizes) // 2]  # Checking the events writes nothing.


@pytest.mark.parametrize(
    ("name", "content", "named"),
    [
        ("monday.shoal", lambda _: b"", "is empty"),
        ("monday.shoal", gzip.compress, "a gzip file"),
        ("monday.zst", lambda backup: archive.compress(backup, "zstd"), "compressed with zstd"),
        ("rows.jsonl", lambda _: b'{"celsius": 31}\n', "neither a backup nor"),
        ("rows.jsonl.lz4", lambda _: archive.compress(b'{"celsius": 31}\n', "lz4"), "is no export"),
        ("main.db", lambda _: b"SQLite format 3\0", "an SQLite database"),
    ],
)
def test_a_file_of_another_kind_is_named(
    monday: Path, name: str, content: Callable[[bytes], bytes], named: str
) -> None:
    monday.with_name(name).write_bytes(content(monday.read_bytes()))
    assert named in verify(monday.with_name(name), code=2).output


def test_exports_and_archives_are_named_whatever_their_suffix(monday: Path, tmp_path: Path) -> None:
    export = kept.unpack("99698b2", kept.EXPORTS, tmp_path / "exports") / "main.jsonl.zst"
    export = export.rename(tmp_path / "export.shoal")
    archived = next(kept.unpack("99698b2", kept.ARCHIVE, tmp_path / "archive").rglob("*.lz4"))
    assert "the export file is complete" in verify(export, code=0).output
    assert "the archive file is complete" in verify(archived, code=0).output
    assert "is an export or an archive file" in verify(monday, export, code=2).output
    assert "backups are not signed" in verify(monday, "--key", "any", code=2).output


def test_an_export_with_a_damaged_beginning_is_still_called_damaged(tmp_path: Path) -> None:
    for export in [*kept.unpack("99698b2", kept.EXPORTS, tmp_path).iterdir()]:
        whole = export.read_bytes()
        for damaged in (whole[:2], whole[:9], *(flipped(whole, at) for at in (0, 3, 12, 20, 30))):
            export.write_bytes(damaged)
            verify(export, code=7)
