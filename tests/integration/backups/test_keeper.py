"""A directory of backups takes only what is new, heals itself, and is never displaced by another store."""

from __future__ import annotations

import asyncio
import shutil
import threading
from contextlib import aclosing
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal.base.clock import BUILD_EPOCH_US
from shoal.errors import InvalidRequest, StorageError, TooBusy
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.machine.commands import AppendAndSave, ChangeTokens, Proposal, SaveSnapshot, encode
from shoal.node.backups.files import Backups
from shoal.node.node import Dependencies, Node
from shoal.raft.log import Kind
from shoal.storage.backups import directory, loop
from shoal.storage.backups.changes import _anonymous
from shoal.storage.backups.round_file import decode_round, encode_round, readable_records
from shoal.storage.backups.selection import select
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.marked import MARKER
from shoal.storage.engine.damage import Damage
from shoal.storage.journal.segment import Record
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.backup_directories import content_of, one_round, restore_beside
from tests.support.fixtures.backups import fill
from tests.support.fixtures.nodes import events, everything, opened, small
from tests.support.waiting import eventually

DAY_MS = 86_400_000


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


async def files(disk: Path, pattern: str = "*.shoal") -> list[Path]:
    return await asyncio.to_thread(lambda: sorted(disk.rglob(pattern)))


async def change(node: Node, disk: Path) -> list[str]:
    await node.store("main").streams.append("s", ANY_VERSION, events(2))
    return await one_round(node, disk)


async def kinds(node: Node) -> list[str]:
    return [each.kind for each in await node.jobs.backups.findings(names=True)]


async def test_rounds_commit_nothing_and_restore_everything(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory, "PIECE_BYTES", 8_000)
    async with opened(small(tmp_path / "data")) as node:
        await node.store("main").streams.append("s", ANY_VERSION, events(100, size=100))
        assert await one_round(node, disk) == ["full"]
        commits = node.engine.commits
        assert (await change(node, disk), node.engine.commits) == (["round"], commits)
        await fill(node)
        await one_round(node, disk)
        expected = await everything(node)
    async with opened(small(tmp_path / "data")) as node:
        assert await one_round(node, disk) == []
    assert await files(disk, "*.piece1")
    assert await content_of(disk) == expected


@pytest.mark.slow
async def test_a_backlog_comes_in_several_rounds_or_as_an_increment(tmp_path: Path, disk: Path) -> None:
    async with opened(small(tmp_path / "data")) as node:
        await one_round(node, disk)
        for _ in range(30):
            await node.store("main").streams.append("s", ANY_VERSION, events(1, size=50_000))
        assert await one_round(node, disk) == ["round", "round"]
        assert await content_of(disk) == await everything(node)
        await node.store("main").streams.delete("s", hard=True)
    async with opened(small(tmp_path / "data")) as node:
        assert await one_round(node, disk) == ["step"]
        assert await content_of(disk) == await everything(node)


@pytest.mark.slow
@pytest.mark.parametrize(("is_copy", "appends"), [(False, 0), (False, 9), (True, 0), (True, 9)])
async def test_another_store_displaces_nothing(
    tmp_path: Path, disk: Path, is_copy: bool, appends: int
) -> None:
    async with opened(small(tmp_path / "data")) as node:
        await change(node, disk)
    if is_copy:
        await asyncio.to_thread(shutil.copytree, tmp_path / "data", tmp_path / "other")
    async with opened(small(tmp_path / "data")) as node:
        await change(node, disk)
        expected = await everything(node)
    async with opened(small(tmp_path / "other")) as node:
        for _ in range(appends):
            await node.store("main").streams.append("other", ANY_VERSION, events(1))
        assert await one_round(node, disk) == ["full"]
    if appends or is_copy:
        with pytest.raises(InvalidRequest, match="name one of the folders"):
            await content_of(disk)
        return
    assert await content_of(disk) == expected
    async with opened(small(await asyncio.to_thread(restore_beside, disk))) as node:
        assert [await change(node, disk) for _ in range(2)] == [["full"], ["round"]]
        assert await content_of(disk) == await everything(node)


@pytest.mark.sampled
@pytest.mark.parametrize("vanishes", [False, True])
@pytest.mark.parametrize(("number", "healing"), [(0, "full"), (1, "step")])
async def test_a_bad_file_is_replaced(
    tmp_path: Path, disk: Path, vanishes: bool, number: int, healing: str
) -> None:
    async with opened(small(tmp_path / "data")) as node:
        for _ in range(3):
            await change(node, disk)
        path = (await files(disk))[number]
        await asyncio.to_thread(path.unlink if vanishes else lambda: path.write_bytes(b"rot"))
        assert await one_round(node, disk) == [healing]
        assert (await asyncio.to_thread(select, disk)).is_latest
        assert await content_of(disk) == await everything(node)


@pytest.mark.slow
async def test_neither_a_jump_of_the_clock_nor_a_damaged_node_prunes(tmp_path: Path, disk: Path) -> None:
    clock = FakeClock(BUILD_EPOCH_US)
    async with opened(small(tmp_path / "data"), Dependencies(clock=clock)) as node:
        for _ in range(9):
            clock.advance(DAY_MS)
            await change(node, disk)
        days = await files(disk, "*-day-*")
        clock.advance(3_000 * DAY_MS)
        await change(node, disk)
        assert await files(disk, "*-day-*") == days
        before = await files(disk)
        node.engine.note_damage(Damage("main", "altered", "a bit", (1, 1)))
        for _ in range(3):
            clock.advance(8 * DAY_MS)
            assert await change(node, disk) == ["round"]
        assert set(before) < set(await files(disk))


@pytest.mark.slow
async def test_hard_deleted_data_leaves_even_if_nothing_else_happens(tmp_path: Path, disk: Path) -> None:
    clock = FakeClock(BUILD_EPOCH_US)
    async with opened(small(tmp_path / "data"), Dependencies(clock=clock)) as node:
        await change(node, disk)
        (first,) = await files(disk)
        first.with_name("mine.txt").write_bytes(b"")
        await node.store("main").streams.delete("s", hard=True)
        for _ in range(5):
            await one_round(node, disk)
            clock.advance(7 * DAY_MS)
        assert first not in await files(disk)
        assert await files(disk, "mine.txt")
        assert await one_round(node, disk) == []


def test_there_is_one_writer_at_a_time(disk: Path) -> None:
    one, other = (directory.BackupDirectory(disk, disk.stat, lambda _: None, RealFiles()) for _ in range(2))
    one.acquire()
    one.begin()
    with pytest.raises(TooBusy):
        other.acquire()
    other.release()
    one.write(b"its draft is still there")
    one.release()


def test_a_round_holds_no_tokens_and_no_secrets() -> None:
    document = SaveSnapshot("main", PRIVATE_PREFIX + "alarms", 1, b"public", metadata=b"secret")
    commands = [document, AppendAndSave("main", [], document=document), ChangeTokens([], ["secret"])]
    payload = encode(proposal := Proposal(1, 1, commands))
    *_, kept = _anonymous(Record(Kind.NORMAL, 1, 1, payload, 0, 0, 0, 0), proposal)
    assert (kept.count(b"public"), kept.count(b"secret")) == (2, 0)


def test_any_changed_byte_of_a_round_is_noticed_and_costs_one_block() -> None:
    content = encode_round("0" * 16, [(Kind.NORMAL, index, 1, bytes(70_000)) for index in (1, 2, 3)])
    for at in range(len(content)):
        changed = content[:at] + bytes([content[at] ^ 1 << at % 8]) + content[at + 1 :]
        assert len(list(readable_records(changed))) >= 2
        for bad in (changed, content[:at]):
            with pytest.raises(StorageError):
                decode_round(bad, "it")


async def test_a_node_needs_the_marker_and_outlasts_a_disk_that_hangs(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, hangs, responds = FakeClock(), threading.Event(), threading.Event()

    def hang(_self: object) -> None:
        hangs.set()
        responds.wait()

    config = replace(small(tmp_path / "data"), backup_dir=disk, backup_every=0.01)
    async with opened(config, Dependencies(clock=clock)) as node:
        job = node.jobs.backups
        await eventually(lambda: job._failure is not None)
        assert (await kinds(node), await files(disk, "*"), job.last_us) == (["backup-failed"], [], None)
        Path(str(job._failure).split("`touch ")[1].rstrip("`")).write_bytes(b"")
        await eventually(lambda: job._failure is None)
        assert job.last_us
        monkeypatch.setattr(directory.BackupDirectory, "acquire", hang)
        monkeypatch.setattr(loop, "LAST_ROUND_S", 0.05)
        await eventually(hangs.is_set)
        await node.store("main").streams.append("s", ANY_VERSION, events(1))
        clock.advance(60_000)
        assert await kinds(node) == ["backup-failed"]
    responds.set()


async def test_backups_of_another_machine_are_missed_even_after_a_restart(tmp_path: Path) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        node.jobs.backups.made(60_000)
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        assert (node.jobs.backups.last_us, await kinds(node)) == (clock.wall().epoch_us, [])
        clock.advance(200_000)
        node.jobs.backups.made()
        assert await kinds(node) == ["backup-stopped"]
        node.jobs.backups.made(0)
        assert await kinds(node) == []


async def test_a_long_backup_shows_its_progress_and_is_a_problem_only_if_it_stalls(tmp_path: Path) -> None:
    clock, percents = FakeClock(), []
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        for _ in range(30):
            await node.store("main").streams.append("s", ANY_VERSION, [NewEvent("t", "x" * 40_000)])
        node.jobs.backups.made(1_000)
        async for _ in Backups(node).parts(None):
            clock.advance(20_000)
            (finding,) = await node.jobs.backups.findings(names=True)
            percents.append(finding.data["percent"])
            assert finding.level == "info"
        assert (percents[0], percents[-1], percents) == (0, 99, sorted(percents))
        assert len({*percents}) > 3
        assert await kinds(node) == ["backup-running"], "the client is checking the file"
        node.jobs.backups.made(1_000)
        assert await kinds(node) == []
        async with aclosing(Backups(node).parts(None)) as parts:
            await anext(parts)
            clock.advance(40_000)
            assert await kinds(node) == ["backup-stalled", "backup-stopped"]
        assert await kinds(node) == ["backup-stopped"]


async def test_a_disk_that_was_missing_is_no_problem_while_it_takes_the_first_backup(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written, done = threading.Event(), threading.Event()
    monkeypatch.setattr(directory, "sync_file", lambda *_: (written.set(), done.wait(60)))
    config = replace(small(tmp_path / "data"), backup_dir=disk, backup_every=0.01)
    async with opened(config, Dependencies(clock=FakeClock())) as node:
        await eventually(lambda: node.jobs.backups._failure)
        (disk / MARKER).write_bytes(b"")
        await eventually(written.is_set)
        meanwhile = await kinds(node)
        done.set()
        await eventually(lambda: node.jobs.backups._failure is None)
        assert (meanwhile, await kinds(node)) == (["backup-running"], [])
