"""Tests that no file keeps the data of a stream that was hard-deleted, and that erasing it harms nothing else."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from random import Random

import apsw
import pytest

from shoal.errors import DatabaseCorrupt, DiskFull
from shoal.model.machine.commands import DeleteStream, DropStore, Proposal, encode, erases
from shoal.model.machine.deleted_ids import Deletion
from shoal.node import erasure
from shoal.node.node import Dependencies, Node
from shoal.storage.disk.unused_bytes import UnusedBytes
from shoal.storage.engine import sweep
from shoal.storage.engine.damage import Damage
from shoal.storage.tables import tombstone_hashes
from shoal.storage.tables.database import Database, open_connection
from shoal.storage.tables.deletions_db import save_deletion
from shoal.storage.tables.hash_chain import stream_digest
from shoal.storage.tables.oversized import placeholder
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import build_image, images
from tests.support.erasure import SECRET, erased, fill, hashes_of, holders, holders_of_bytes
from tests.support.fixtures.nodes import FailingFiles, commit, events, everything, opened, small
from tests.support.waiting import containing, eventually


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("GATHER_S", "POLL_S", "RETRY_S"):
        monkeypatch.setattr(erasure, name, 0.01)
    monkeypatch.setattr(sweep, "STEP_PAGES", 32)


async def erase(node: Node, stream: str = "person") -> None:
    before = node.jobs.erasure.erased_index
    await node.store("main").streams.delete(stream, hard=True)
    # The erasure may already be complete, because the delete goes on to look for descriptions of the stream.
    assert node.info()["erasure"] or node.jobs.erasure.erased_index > before
    await erased(node)
    assert node.info()["erasure"] == []


@pytest.mark.slow
@pytest.mark.parametrize("before", ["nothing", "soft delete", "scavenge"])
async def test_no_file_keeps_the_data_and_everything_else_stays(tmp_path: Path, before: str) -> None:
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await commit(node)
        streams = node.store("main").streams
        if before == "soft delete":
            await streams.delete("person")
        elif before == "scavenge":
            await streams.scavenge("person", keep_versions=1, require_snapshot=False)
        await node.hold(node.engine.make_durable)
        kept = await streams.read("kept", count=None)
        assert holders(tmp_path)
        await erase(node)
        assert holders(tmp_path) == []
        await streams.append("later", ANY_VERSION, events(50, size=300))
    assert holders(tmp_path) == []
    async with opened(small(tmp_path)) as node:
        assert not node.jobs.erasure.is_pending
        assert await node.store("main").streams.read("kept", count=None) == kept
        assert (await node.verify()).problems == []


async def with_a_person(data_dir: Path) -> list[bytes]:
    """Store a stream that was shortened once, and return its hashes."""
    async with opened(small(data_dir)) as node:
        await fill(node, 2)
        await node.store("main").streams.scavenge("person", keep_versions=4, require_snapshot=False)
    return await asyncio.to_thread(hashes_of, data_dir)


async def test_no_file_keeps_a_hash_of_the_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "GATHER_S", 1_000)
    hashes = await with_a_person(tmp_path)
    assert await asyncio.to_thread(holders_of_bytes, tmp_path, hashes)
    async with opened(small(tmp_path)) as node:
        await node.store("main").streams.delete("person", hard=True)
        await commit(node)
        store = node.engine.stores["main"]
        # No later step of the erasure is needed, so a backup that is made now has no hash either.
        assert not await node._writer.run(lambda: tombstone_hashes.has_tombstone_hashes(store.connection))
    assert await asyncio.to_thread(holders_of_bytes, tmp_path, hashes) == []


async def with_an_earlier_erasure(data_dir: Path, *, is_damaged: bool = False) -> list[bytes]:
    """Erase a stream completely, and put two of its hashes back where an earlier release could leave them."""
    last, removed = (await with_a_person(data_dir))[:2]
    async with opened(small(data_dir)) as node:
        await erase(node)
        path = node.engine.path_of("main")

    def put_back() -> None:
        digest = stream_digest("person", 5 + is_damaged, 6, True, last)
        with closing(apsw.Connection(str(path))) as connection:
            number = connection.execute("SELECT id FROM stream WHERE tombstoned").get
            connection.execute("UPDATE stream SET chain = ?, digest = ? WHERE tombstoned", (last, digest))
            save_deletion(connection, number, 1, removed, Deletion(0, 0, 0))

    await asyncio.to_thread(put_back)
    return [last, removed]


async def test_the_hashes_of_an_earlier_erasure_are_cleared_once(tmp_path: Path) -> None:
    hashes = await with_an_earlier_erasure(tmp_path)
    async with opened(small(tmp_path)) as node:
        await erased(node)
        assert (await node.verify()).problems == []
    assert await asyncio.to_thread(holders_of_bytes, tmp_path, hashes) == []
    async with opened(small(tmp_path)) as node:
        assert not node.jobs.erasure.is_pending


async def test_the_sweep_is_still_due_after_a_crash_that_follows_the_clearing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await with_an_earlier_erasure(tmp_path)
    with monkeypatch.context() as stuck:
        stuck.setattr(sweep.Sweep, "step", lambda _: False)
        async with opened(small(tmp_path)) as node:
            await eventually(lambda: node.info()["erasure"][0], containing("a long read"))
    monkeypatch.setattr(erasure, "GATHER_S", 1_000)
    async with opened(small(tmp_path)) as node:
        assert node.jobs.erasure.is_pending


async def test_clearing_a_hash_hides_no_damage(tmp_path: Path) -> None:
    await with_an_earlier_erasure(tmp_path, is_damaged=True)
    async with opened(small(tmp_path)) as node:
        (damage,) = await eventually(lambda: node.engine.damage)
        assert damage.what == "the head of a stream is not what was stored"


async def test_files_that_were_set_aside_are_removed_unless_a_row_needs_them(tmp_path: Path) -> None:
    names = ("db/quarantine-1/main-2.db", "quarantine-2/g1/x", "db/oversized/7-1", "db/g2/x", "summaries/x")
    async with opened(small(tmp_path)) as node:
        for name, text in (*((name, SECRET) for name in names), ("db/oversized/8-1", "needed")):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        await node.store("main").streams.append("kept", ANY_VERSION, [NewEvent("e", placeholder("8-1", 6))])
        await erase(node)
        assert holders(tmp_path) == []
        assert holders(tmp_path, "needed") == ["./db/oversized/8-1"]


@pytest.mark.slow
async def test_a_clean_stop_erases_a_dropped_store_and_many_deletes_in_one_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure, "GATHER_S", 1_000)
    async with opened(small(tmp_path, segment_bytes=1 << 22)) as node:
        await node.create_store("other")
        await fill(node, 3, "other")
        await node.drop_store("other")
    assert holders(tmp_path) == []
    async with opened(small(tmp_path, segment_bytes=1 << 22)) as node:
        for number in range(20):
            await node.store("main").streams.append(f"p{number}", ANY_VERSION, [NewEvent("e", SECRET)])
            await node.store("main").streams.delete(f"p{number}", hard=True)
    assert holders(tmp_path) == []
    assert [path.name for path in tmp_path.glob("journal/*.seg")] == [f"{3:016}.seg"]


async def test_a_delete_that_the_journal_no_longer_has_is_erased_at_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as like_an_earlier_release:
        like_an_earlier_release.setattr(erasure.Erasure, "is_pending", False)
        async with opened(small(tmp_path)) as node:
            await fill(node, 10)
            await node.hold(node.engine.make_durable)
            await node.store("main").streams.delete("person", hard=True)
            await node.store("main").streams.append("kept", ANY_VERSION, events(1))
            await node.hold(node.engine.make_durable)
            await asyncio.to_thread(lambda: node._journal.drop_through(node._journal.end_segment()))
    assert holders(tmp_path)
    async with opened(small(tmp_path)) as node:
        assert node._journal.erasing_index == 0
        await erased(node)
        assert holders(tmp_path) == []


async def test_erasure_needs_no_room_for_a_copy_or_a_whole_segment(tmp_path: Path) -> None:
    files, config = FailingFiles(), small(tmp_path, segment_bytes=1 << 22)
    files.free = 200_000
    async with opened(config, Dependencies(clock=FakeClock(), files=files)) as node:
        await fill(node, 10)
        await erase(node)
        assert holders(tmp_path) == []
        assert sum(path.stat().st_size for path in tmp_path.glob("journal/*")) < files.free


async def test_erasure_waits_for_a_long_read_and_leaves_it_its_rows(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await fill(node, 10)
        await commit(node)
        await node._writer.commit_and(lambda: node.engine.stores["main"].db.connection.set_busy_timeout(1))
        path = node.engine.path_of("main")
        with closing(await asyncio.to_thread(open_connection, path, cache_bytes=0, read_only=True)) as reader:
            before = await asyncio.to_thread(lambda: reader.execute("BEGIN; SELECT data FROM event").get)
            await node.store("main").streams.delete("person", hard=True)
            await eventually(lambda: node.info()["erasure"][0], containing("a long read"))
            reader.release_memory()
            assert await asyncio.to_thread(lambda: reader.execute("SELECT data FROM event").get) == before
        await erased(node)
        assert holders(tmp_path) == []


async def test_a_damaged_node_keeps_its_files_and_says_that_erasure_waits(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await fill(node, 10)
        await erase(node, "another")  # the journal can no longer repair the databases
        node.report_damage(Damage("main", "unreadable", "a page"))
        await fill(node, 10)
        segments = set(tmp_path.glob("journal/*.seg"))
        await node.store("main").streams.delete("person", hard=True)
        assert "waits until the damaged databases are repaired" in node.info()["erasure"][0]
    assert segments <= set(tmp_path.glob("journal/*.seg"))


@pytest.mark.slow
def test_a_power_cut_during_erasure_loses_nothing_and_the_erasure_resumes(tmp_path: Path) -> None:
    async def prepare() -> None:
        async with opened(small(tmp_path / "live")) as node:
            await fill(node, 12)

    async def record() -> object:
        dependencies = Dependencies(clock=FakeClock(), files=disk.files, vfs=disk.vfs_name)
        async with opened(small(disk.root), dependencies) as node:
            streams = node.store("main").streams
            streams.on_hard_delete = (
                None  # so that the delete returns, and is marked, before the erasure runs
            )
            await streams.delete("person", hard=True)
            disk.mark("deleted")
            await erased(node)
            return await everything(node)

    async def recover() -> object:
        async with opened(small(tmp_path / "image")) as node:
            assert (await node.verify()).problems == []
            return await everything(node)

    asyncio.run(prepare())
    disk = PowerCutDisk(tmp_path / "live")
    expected, checked = asyncio.run(record()), 0
    disk.close()
    for image in images(disk.log, tmp_path / "image", 60, 1):
        found = asyncio.run(recover())
        if image.marks:
            checked += 1
            assert found == expected, image.describe()
            assert holders(image.path) == [], image.describe()
    assert checked > 30


@pytest.mark.slow
@pytest.mark.parametrize("auto_vacuum", ["NONE", "INCREMENTAL"])
@pytest.mark.parametrize("seed", range(4))
def test_a_sweep_between_random_writes_removes_the_leftovers_and_changes_no_row(
    tmp_path: Path, seed: int, auto_vacuum: str
) -> None:
    random, path = Random(seed), tmp_path / "test.db"
    with closing(apsw.Connection(str(path))) as first:
        first.execute(f"PRAGMA auto_vacuum={auto_vacuum}; CREATE TABLE meta (key PRIMARY KEY, value)")
    tables = "CREATE TABLE a (k INTEGER PRIMARY KEY, v); CREATE TABLE b (k PRIMARY KEY, v) WITHOUT ROWID"
    rows: dict[tuple[str, int], str] = {}
    with closing(Database(path, (tables,), cache_bytes=1 << 22)) as database:
        execute = database.connection.execute

        def write(count: int, *texts: str) -> None:
            database.begin()
            for _ in range(count):
                table, key = random.choice("ab"), random.randrange(900)
                rows[table, key] = random.choice(texts) * random.choice((0, 1, 5, 30, 66, 270, 600))
                execute(f"REPLACE INTO {table} VALUES (?, ?)", (key, rows[table, key]))
            execute("PRAGMA incremental_vacuum(3)").fetchall()
            database.commit(1, 1)

        write(2_000, SECRET, "nothing private")
        execute("DELETE FROM a WHERE v LIKE 'ada%'; DELETE FROM b WHERE v LIKE 'ada%'")
        rows = {key: text for key, text in rows.items() if SECRET not in text}
        sweeping = sweep.Sweep(database, None)
        while not sweeping.is_done:
            write(15, "something later")
            if random.random() < 0.5:
                database.wal_checkpoint()
                write(1, "something later")
            assert sweeping.step()
        write(50, "something later")
        assert holders(tmp_path, SECRET[:7]) == []
        assert execute("PRAGMA integrity_check").get == "ok"
        assert {(table, k): v for table in "ab" for k, v in execute(f"SELECT * FROM {table}")} == rows


def test_a_power_cut_after_a_sweep_does_not_bring_back_the_wal(tmp_path: Path) -> None:
    with closing(PowerCutDisk(tmp_path / "live")) as disk:
        tables = ("CREATE TABLE meta (key PRIMARY KEY, value); CREATE TABLE a (v)",)
        with closing(
            Database(disk.root / "test.db", tables, cache_bytes=1 << 20, vfs=disk.vfs_name)
        ) as database:
            database.connection.execute("INSERT INTO a VALUES (?); DELETE FROM a", (SECRET,))
            assert holders(disk.root) != []
            sweeping = sweep.Sweep(database, disk.vfs_name)
            assert (sweeping.step(), sweeping.is_done) == (True, True)
            cut = len(disk.log.entries)
    for seed in range(20):
        image = build_image(disk.log, tmp_path / f"image-{seed}", cut, seed)
        assert holders(image.path) == [], image.describe()


@pytest.mark.parametrize("harm", ["a used page in the free list", "a gap that covers a row"])
def test_nothing_is_taken_for_unused_where_the_structures_disagree(tmp_path: Path, harm: str) -> None:
    with closing(apsw.Connection(str(tmp_path / "test.db"))) as connection:
        connection.execute(
            "PRAGMA auto_vacuum=INCREMENTAL; CREATE TABLE kept (v); INSERT INTO kept VALUES ('a row');"
            "CREATE TABLE gone AS SELECT randomblob(9000); DELETE FROM gone"
        )
    content = bytearray((tmp_path / "test.db").read_bytes())
    if harm == "a gap that covers a row":
        content[2 * 4096 + 5 : 2 * 4096 + 7] = (4095).to_bytes(2)
    else:
        trunk = (int.from_bytes(content[32:36]) - 1) * 4096
        content[trunk + 8 : trunk + 12] = (3).to_bytes(4)
    unused = UnusedBytes(lambda at, size: bytes(content[at : at + size]), 4096, len(content) // 4096)
    with pytest.raises(DatabaseCorrupt, match="page 3 "):
        unused.leftovers(3)


@pytest.mark.parametrize("store", ["a", "a" * 31, "a" * 32, "a" * 230])
def test_the_entries_that_need_erasure_are_recognised(store: str) -> None:
    commands = (DropStore(store), *(DeleteStream(store, "s", -2, hard) for hard in (True, False)))
    assert [erases(encode(Proposal(1, 1, [each]))) for each in commands] == [True, True, False]


async def test_an_erasure_that_finds_the_disk_full_releases_the_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reserve = tmp_path / "reserve"
    async with opened(small(tmp_path, reserve_bytes=1 << 16)) as node:
        await fill(node)
        await eventually(reserve.exists)
        end_segment, released = node._cache.end_segment, []

        def only_without_the_reserve() -> int:
            if reserve.exists() and not released:
                raise DiskFull("the disk is full")
            released.append(True)
            return end_segment()

        monkeypatch.setattr(node._cache, "end_segment", only_without_the_reserve)
        await erase(node)
        assert released
        assert holders(tmp_path) == []
