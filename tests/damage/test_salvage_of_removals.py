"""Salvages in which deletes, cuts or backups meet damage to several files."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from shoal.config import Config
from shoal.model.lost import LOST_STREAM
from shoal.node.node import Node
from shoal.types import ANY_VERSION
from tests.damage.test_salvage_cases import (
    age,
    change,
    events_in,
    file_of,
    fill,
    main_of,
    reading,
    salvaged,
)
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.levels import held_at
from tests.support.fixtures.nodes import image, opened, small
from tests.support.released import data as released

pytestmark = pytest.mark.slow


@pytest.fixture
async def config(tmp_path: Path) -> Config:
    """A node whose stream `a` has the versions 0 to 99, and a snapshot."""
    config = small(tmp_path / "old")
    async with opened(config) as node:
        await fill(node)
        await node.store("main").snapshots.save("a", 5, {})
        await age(node)
    return config


def wipe(config: Config, pattern: str) -> None:
    """Overwrite all pages of the tables and indexes whose names match."""
    pages = change(config, f"SELECT pageno FROM dbstat WHERE name GLOB '{pattern}'")
    with file_of(config).open("r+b") as file:
        for (page,) in pages:
            file.seek((page - 1) * 4096)
            file.write(bytes(4096))


def hide_in_log(file: Path, later: Path) -> None:
    """Give `file` a write-ahead log that leads to the state of `later`, but whose first frame is damaged."""
    before, log = file.read_bytes(), Path(f"{file}-wal")
    with closing(apsw.Connection(str(later))) as source, closing(apsw.Connection(str(file))) as target:
        with target.backup("main", source, "main") as copy:
            copy.step()
        frames = bytearray(log.read_bytes())
    frames[50] ^= 1  # in its checksum
    file.write_bytes(before)
    log.write_bytes(frames)


async def remove(node: Node, how: str) -> None:
    streams = node.store("main").streams
    if how == "cut after appends":
        await streams.append("a", ANY_VERSION, [reading(n) for n in range(500, 505)])
        await streams.scavenge("a", before_version=103, require_snapshot=False, force=True)
    elif how == "cut":
        await streams.scavenge("a", before_version=95, require_snapshot=False, force=True)
    else:
        await streams.delete("a", hard=how == "hard", force=True)
    if how == "recreated":
        await streams.append("a", ANY_VERSION, [reading(500)])


@pytest.mark.parametrize(
    ("how", "left"),
    [
        ("hard", []),
        ("soft", []),
        ("recreated", []),
        ("cut", [95, 96, 97, 98, 99]),
        ("cut after appends", [100]),
    ],
)
async def test_a_removal_behind_a_damaged_frame_is_repeated(
    config: Config, tmp_path: Path, how: str, left: list[int]
) -> None:
    killed = small(image(config.data_dir, tmp_path / "killed"))
    async with opened(config) as node:
        await remove(node, how)
    hide_in_log(file_of(killed), file_of(config))
    shutil.rmtree(killed.data_dir / "journal")
    report, new = await salvaged(killed)
    events = (await events_in(new)).values()
    assert [each.version for each in events if each.stream_id == "a"] == left
    assert sum(each.stream_id == "b" for each in events) == 100
    assert main_of(report).kept["snapshots"] == how.startswith("cut")
    assert any(each.endswith("write-ahead log shows: a.") for each in main_of(report).unknown)


async def test_a_repeated_cut_spares_a_later_event_whose_version_has_moved(
    config: Config, tmp_path: Path
) -> None:
    before = file_of(config).read_bytes()
    async with opened(config) as node:
        await remove(node, "cut after appends")
        await node.drop_store("filler")
        await age(node)
    async with opened(config) as node:
        await node.store("main").streams.append("a", ANY_VERSION, [reading(n) for n in range(600, 605)])
        killed = small(image(config.data_dir, tmp_path / "killed"))
    Path(f"{file_of(killed)}-wal").unlink(missing_ok=True)
    file_of(killed).write_bytes(before)
    hide_in_log(file_of(killed), file_of(config))
    events = (await events_in((await salvaged(killed))[1])).values()
    assert [each.data for each in events if each.stream_id == "a"] == [
        reading(n).data for n in range(600, 605)
    ]


async def test_a_soft_delete_is_repeated_at_the_first_feature_level(tmp_path: Path) -> None:
    config = small(released.unpack("d7668b9", released.BOARD, tmp_path / "old"))
    with held_at(1):
        async with opened(config) as node:
            await node.store("main").streams.append("a", ANY_VERSION, [reading(1), reading(2)])
        killed = small(image(config.data_dir, tmp_path / "killed"))
        async with opened(config) as node:
            await remove(node, "recreated")
    hide_in_log(file_of(killed), file_of(config))
    shutil.rmtree(killed.data_dir / "journal")
    report, new = await salvaged(killed)
    assert report.level_before == 1
    assert "a" not in {each.stream_id for each in (await events_in(new)).values()}


@pytest.mark.parametrize(("how", "left"), [("hard", 0), ("soft", 0), ("cut", 5)])
async def test_a_replayed_removal_leaves_a_placeholder_at_each_guessed_position(
    config: Config, tmp_path: Path, how: str, left: int
) -> None:
    async with opened(config) as node:
        await remove(node, how)
        killed = small(image(config.data_dir, tmp_path / "killed"))
    change(killed, "DELETE FROM stream WHERE name = 'b'")
    wipe(killed, "event*")
    report, new = await salvaged(killed)
    events = await events_in(new)
    assert list(events) == list(range(1, 201))
    assert sum(each.stream_id == LOST_STREAM for each in events.values()) == 200 - left
    assert main_of(report).lost_events == 200


@pytest.mark.parametrize("current", [True, False])
async def test_without_journal_and_catalogue_a_backup_is_recognised_or_reported(
    config: Config, tmp_path: Path, current: bool
) -> None:
    async with opened(config) as node:
        await node.store("main").streams.append("a", ANY_VERSION, [reading(500)])
        backup = await back_up(node, tmp_path / "backup")
        if not current:
            await node.store("main").streams.append("a", ANY_VERSION, [reading(501)])
    wipe(config, "event*")
    shutil.rmtree(config.data_dir / "journal")
    (file_of(config).parent / "catalog.db").unlink()
    main = main_of((await salvaged(config, backup))[0])
    assert main.events == (201 if current else 0)
    assert any(str(backup.path) in each and "`shoal restore`" in each for each in main.unknown) != current


@pytest.mark.parametrize("in_file", [True, False])
async def test_the_client_id_of_an_mqtt_input_is_kept_or_reported(
    config: Config, tmp_path: Path, in_file: bool
) -> None:
    async def session(node: Node) -> tuple[bytes | None, bytes | None]:
        return (await node.store("main").documents.load("inputs/hall/session", lambda *both: both)).value

    async with opened(config) as node:
        documents = node.store("main").documents
        await documents.save(await documents.load("inputs/hall/session", lambda *both: both), b"{}", b'"id"')
        await node.drop_store("filler")
        await age(node)
        backup = await back_up(node, tmp_path / "backup")
    change(config, "DELETE FROM stream")  # so that the store is taken from the backup alone
    wipe(config, "event*")
    if not in_file:
        wipe(config, "snapshot")
    report, new = await salvaged(config, backup)
    async with opened(new) as node:
        assert await session(node) == (b"{}", b'"id"' if in_file else None)
    assert any(each.endswith("kept for them: hall.") for each in main_of(report).dropped) != in_file
