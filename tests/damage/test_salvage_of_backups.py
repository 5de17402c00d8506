"""A salvage of backups alone, and the export of what a salvage cannot place."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
from io import BytesIO
from pathlib import Path
from random import Random

import pytest

from shoal.salvage.backups.reading import Chunks
from shoal.storage.backups.layout import lines_in
from shoal.storage.tables.event_row import EventRow
from shoal.storage.tables.hash_chain import link
from shoal.storage.transfer.backup_file import BackupFile, BackupWriter
from shoal.storage.transfer.chunk_format import ChunkReader, ChunkWriter, Events
from shoal.store.transfer.export_file import Reader
from shoal.store.transfer.importing import Import
from shoal.types import ANY_VERSION
from tests.damage.worn_store import EVENTS, database_of, make_store
from tests.support.backup_directories import one_round
from tests.support.fixtures.cli import run
from tests.support.fixtures.nodes import events, opened, small

BACKUP = Path("monday.shoal")


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("original")
    make_store(directory / "data", directory / BACKUP)
    return directory


@pytest.fixture(autouse=True)
def home(original: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(original, tmp_path / "home"))
    Path("empty").mkdir()


def salvaged(*command: str) -> tuple[int, int]:
    """Return the numbers of saved and exported events, and check that the result and an empty store take the export."""
    result = run(*command, "--json")
    assert result.exit_code == 7, result.output
    (store,) = json.loads(result.stdout)["stores"]

    async def imported(directory: Path, content: bytes) -> None:
        async with opened(small(directory)) as node:
            job = Import(node.store("main"))
            await job.run(Reader(BytesIO(content)))
            assert (job.refused, job.stored) == ({}, store["exported"])

    for name in ("salvaged", "fresh") if store["export"] else ():
        export = Path("salvaged", store["export"])
        assert export.stat().st_mode & 0o777 == 0o600
        asyncio.run(imported(Path(name).resolve(), export.read_bytes()))
    return store["events"], store["exported"]


def as_advised(backup: Path = BACKUP) -> tuple[int, int]:
    said = (run("verify", str(backup)), run("restore", str(backup), "--data-dir", "restored"))
    (command,) = {re.findall(r"&& shoal (.*?)`", each.output)[0] for each in said}
    return salvaged(*shlex.split(command))


@pytest.mark.slow
def test_one_bit_in_the_header_a_frame_a_table_or_the_footer_costs_nothing() -> None:
    content, random = BACKUP.read_bytes(), Random(1)
    expected = list(Chunks(BACKUP, lambda *_: None))
    for at in (*range(0, 140, 3), *range(-1, -1500, -37), content.rindex(b"freezer")):
        changed = bytearray(content)
        changed[at] ^= 1 << random.randrange(8)
        BACKUP.write_bytes(changed)
        assert list(Chunks(BACKUP, lambda *_: None)) == expected, at
    assert as_advised() == (EVENTS, 0)


@pytest.mark.slow
def test_a_wiped_block_costs_only_its_chunk() -> None:
    with BACKUP.open("r+b") as file:
        file.seek(100_000)
        file.write(bytes(4096))
    assert EVENTS - 120 < as_advised()[0] < EVENTS


@pytest.mark.slow
def test_a_backup_that_is_cut_off_before_its_names_is_exported() -> None:
    content = BACKUP.read_bytes()
    BACKUP.write_bytes(content[: content.rindex(b"freezer")])
    assert as_advised() == (0, EVENTS)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["altered", "invalid", "repeated id"])
def test_a_bad_row_under_a_valid_digest_is_exported(fault: str) -> None:
    backup, writer = BackupFile(BACKUP), BackupWriter()
    bodies = [*map(ChunkReader().read, backup.chunks())]
    *_, before, last = (row for body in bodies if isinstance(body, Events) for row in body.rows)
    if fault == "repeated id":
        last[4] = before[4]
        row = EventRow(*last)
        last[13] = link(before[13], row.hashed("freezer", "measured"), False, row.reading, None)
    else:
        before[8] = b'{"n":-1}' if fault == "altered" else b'{"n\xff'
    head, chunks = writer.head(backup.head), map(ChunkWriter().write, bodies)
    BACKUP.write_bytes(b"".join([head, *map(writer.chunk, chunks), writer.foot(backup.foot)]))
    assert as_advised() == (EVENTS - 1, 1)


@pytest.mark.slow
def test_a_directory_is_salvaged_with_the_rounds_after_a_damaged_one(tmp_path: Path) -> None:
    (disk := tmp_path / "usb disk").mkdir()

    async def record() -> None:
        async with opened(small(tmp_path / "card")) as node:
            for _ in range(4):
                await node.store("main").streams.append("a", ANY_VERSION, events(10))
                await one_round(node, disk)

    asyncio.run(record())
    full, _, second, _ = lines_in(disk)[0].points()
    full.path.write_bytes(full.path.read_bytes().replace(b"stream", b"streal", 1))
    second.path.write_bytes(second.path.read_bytes()[:60])
    assert as_advised(disk) == (30, 0)


@pytest.mark.slow
def test_damage_at_the_start_of_the_file_costs_no_readable_event() -> None:
    with database_of(Path("data")).open("r+b") as file:
        file.write(bytes(128 * 1024))
        readable = set(re.findall(rb'\{"n":\d+,', file.read()))
    assert sum(salvaged("salvage", "--data-dir", "data", "--to", "salvaged")) >= len(readable) > 500


@pytest.mark.sampled
@pytest.mark.parametrize("lost", ["full", "round"])
def test_rounds_are_salvaged_without_the_file_that_has_the_creation_of_their_store(
    tmp_path: Path, lost: str
) -> None:
    (disk := tmp_path / "usb").mkdir()

    async def record() -> None:
        async with opened(small(tmp_path / "card")) as node:
            if lost == "round":
                await one_round(node, disk)
            await node.create_store("barn")
            for _ in range(3):
                await node.store("barn").streams.append("a", ANY_VERSION, events(10))
                await one_round(node, disk)

    asyncio.run(record())
    next(each for each in lines_in(disk)[0].points() if each.kind == lost).path.unlink()
    result = run("salvage", "--data-dir", "empty", "--to", "salvaged", "--backup", str(disk), "--json")
    assert result.exit_code == 7
    assert {each["name"]: each["events"] for each in json.loads(result.stdout)["stores"]}["barn"] == 20
