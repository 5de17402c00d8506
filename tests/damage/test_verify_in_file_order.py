"""Verification reads each tree in its own order, finds all damage, and says what each finding does to a node."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path
from random import Random

import apsw
import msgspec
import pytest

from shoal.storage.tables import verify_store
from shoal.storage.tables.database import Database, open_connection
from shoal.storage.tables.event_chains import Chains
from shoal.storage.tables.schema import STORE_MIGRATIONS
from shoal.storage.tables.verify_indexes import EVENT_INDEXES, OTHER_INDEXES
from shoal.storage.tables.verify_roll_ups import BY_TIME
from shoal.storage.tables.verify_store import Bookmark, Effect, Findings, StoreVerifier
from shoal.storage.verify import GradualCheck
from shoal.types import ANY_VERSION, NewEvent, StreamWrite
from tests.support.fixtures.nodes import commit, events, opened, small

PAGE = 4_096
STREAMS, ROUNDS = 50, 60


@pytest.fixture(scope="module")
def original(tmp_path_factory) -> Path:
    """The file of a store with interleaved streams, tags, correlation ids and snapshots."""
    directory = tmp_path_factory.mktemp("interleaved")

    def reading(number: int, turn: int) -> StreamWrite:
        metadata = {"correlation_id": f"turn-{turn}"} if number == 0 else None
        event = NewEvent("t", {"at": f"<{number}:{turn}>"}, metadata, tags=["a"] if number == 1 else None)
        return StreamWrite(f"s{number}", ANY_VERSION, [event])

    async def fill() -> None:
        async with opened(small(directory)) as node:
            store = node.store("main")
            for turn in range(ROUNDS):
                await store.streams.append_many([reading(number, turn) for number in range(STREAMS)])
            await store.snapshots.save("s3", 7, {"state": "<snapshot>"})

    asyncio.run(fill())
    return next(directory.glob("db/g1/main-*.db"))


@pytest.fixture
def path(original, tmp_path) -> Path:
    return Path(shutil.copy(original, tmp_path))


def verified(path: Path) -> Findings:
    """Verify without SQLite's integrity check, as a running node does with a large file."""
    found = Findings()
    with closing(open_connection(path, cache_bytes=0, read_only=True)) as connection:
        StoreVerifier(connection, "main", found).verify(structure=False)
    return found


def effects(path: Path) -> set[Effect]:
    return {effect for _, effect in verified(path).effects}


def execute(path: Path, sql: str, *values):
    with closing(apsw.Connection(str(path))) as connection:
        return connection.execute(sql, values).fetchall()


def pages(path: Path, tree: str, kind: str = "leaf") -> list[tuple[int, int]]:
    """The number and the count of cells of each page of a tree, in key order."""
    return execute(
        path, "SELECT pageno, ncell FROM dbstat WHERE name = ? AND pagetype = ? ORDER BY path", tree, kind
    )


def overwrite(path: Path, offset: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)


def bytes_read() -> int:
    return int(Path("/proc/thread-self/io").read_text().split()[1])


@pytest.mark.slow
def test_interleaved_streams_are_read_about_once(path):
    before = bytes_read()
    found = verified(path)
    assert (found.problems, found.events) == ([], STREAMS * ROUNDS)
    assert bytes_read() - before < 3 * path.stat().st_size


def test_more_streams_than_are_followed_are_verified_as_well(path, monkeypatch):
    monkeypatch.setattr(verify_store, "FOLLOWED_STREAMS", 7)
    execute(path, "UPDATE event SET data = x'31' WHERE position = 777")
    assert effects(path) == {Effect("altered", (777, 777))}


@pytest.mark.slow
def test_every_tree_of_the_schema_is_checked(path):
    """A new table or index needs a check, too. Zeroing its root shows whether anything reads it."""
    trees = execute(path, "SELECT name, rootpage FROM sqlite_schema")
    indexes = {each.tree.by for each in EVENT_INDEXES} | {each.name for each in OTHER_INDEXES} | {BY_TIME.by}
    assert {
        name for (name,) in execute(path, "SELECT name FROM sqlite_schema WHERE type = 'index'")
    } <= indexes
    intact = path.read_bytes()
    for name, root in trees:
        path.write_bytes(intact)
        overwrite(path, (root - 1) * PAGE, bytes(PAGE))
        assert {effect.kind for effect in effects(path)} == {"unreadable"}, name


def test_all_damage_is_found_with_its_exact_positions(path):
    leaves, expected = pages(path, "event"), {Effect("altered", (2_900, 2_900))}
    execute(path, "UPDATE event SET data = x'31' WHERE position = 2900")
    for n in (0, 20, 50):
        first = sum(cells for _, cells in leaves[:n]) + 1
        overwrite(path, (leaves[n][0] - 1) * PAGE, bytes(PAGE))
        expected.add(Effect("unreadable", (first, first + leaves[n][1] - 1)))
    assert effects(path) == expected


@pytest.mark.sampled
@pytest.mark.parametrize("index", ["event_by_stream", "event_by_id", "event_by_type"])
def test_a_scan_of_an_index_continues_behind_a_damaged_page(path, index):
    leaves = pages(path, index)
    for page, _ in (leaves[1], leaves[-2]):
        overwrite(path, (page - 1) * PAGE, bytes(PAGE))
    found = verified(path)
    assert [problem.where for problem in found.problems].count(f"main, index {index}") == 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    "index", ["event_by_stream", "event_by_id", "event_by_type", "sqlite_autoindex_stream_1"]
)
def test_a_changed_bit_in_an_index_is_found(path, index):
    at = pages(path, index)[0][0] * PAGE - 1
    overwrite(path, at, bytes([path.read_bytes()[at] ^ 2]))
    assert Effect("misleading") in effects(path)


def test_a_changed_key_in_an_inner_page_is_found(path):
    ((page, _),) = pages(path, "event", "internal")
    start, content = (page - 1) * PAGE, path.read_bytes()
    key_at = start + int.from_bytes(content[start + 12 : start + 14]) + 4
    overwrite(path, key_at, bytes([content[key_at] - 5]))
    assert any("out of order" in problem.what for problem in verified(path).problems)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "change",
    ["data = x'31'", "data = 5", "chain = zeroblob(32)", "epoch_us = 1", "tags = x'01'", "metadata = NULL"],
)
def test_an_altered_event_is_blamed_alone(path, change):
    execute(path, f"UPDATE event SET {change} WHERE position = 501")
    assert effects(path) == {Effect("altered", (501, 501))}


def test_an_altered_snapshot_is_named(path):
    overwrite(path, path.read_bytes().index(b"<snapshot>"), b"!")
    assert effects(path) == {Effect("altered", snapshot=("s3", 7))}


@pytest.mark.parametrize("difference", [-1, 1])
def test_a_wrong_count_is_found_when_counting_takes_several_slices(path, monkeypatch, difference):
    monkeypatch.setattr(verify_store, "SLICE_ROWS", 20)
    execute(path, "UPDATE type SET events = events + ?", difference)
    (problem,) = verified(path).problems
    assert problem.what == f"3000 events have this type, but the stored count is {3000 + difference}"


@pytest.mark.slow
def test_a_check_that_is_resumed_again_and_again_finds_the_same(path):
    execute(
        path, "UPDATE event SET data = x'31' WHERE position = 777; DELETE FROM tagged WHERE position = 2002"
    )
    saved, found, finished = msgspec.msgpack.encode(Bookmark()), [], False
    while not finished:
        bookmark = msgspec.msgpack.decode(saved, type=Bookmark)
        with closing(GradualCheck(path, "main", bookmark, None)) as check:
            for _ in range(5):
                new, finished = check.step()
                found += new
        saved = msgspec.msgpack.encode(bookmark)
    assert set(found) == set(verified(path).effects)
    assert len(set(found)) == 3  # the event, the entry, and the count of the tag


@pytest.mark.slow
async def test_changes_between_any_two_steps_are_not_damage(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.storage.verify.STEP_ROWS", 8)
    monkeypatch.setattr(verify_store, "COUNTED_ROWS", 1)
    monkeypatch.setattr("shoal.storage.engine.store_db.RECLAIM_ROWS", 3)
    random = Random(1)
    async with opened(small(tmp_path)) as node:
        streams, names = node.store("main").streams, [f"s{n}" for n in range(6)]

        async def change() -> None:
            name, choice = random.choice(names), random.random()
            if choice < 0.7:
                event = NewEvent("e", 1, {"correlation_id": name}, tags=["a", name])
                await streams.append(name, ANY_VERSION, [event, *events(1)])
            elif choice < 0.9 and await streams.exists(name):
                await node.store("main").snapshots.save(name, await streams.get_version(name), {})
                await streams.scavenge(name, keep_versions=3)
            elif choice < 0.98:
                await streams.delete(name)
            else:
                await streams.delete(name, hard=True)
                names[names.index(name)] = f"{name}+"

        for _ in range(3):
            for name in names * 6:
                await streams.append(name, ANY_VERSION, events(1, tags=["a"]))
            await commit(node)
            check, finished = GradualCheck(node.engine.path_of("main"), "main", Bookmark(), None), False
            while not finished:
                found, finished = await asyncio.to_thread(check.step)
                assert found == []
                await change()
                await commit(node)


@pytest.mark.slow
def test_random_damage_never_ends_a_check_and_is_not_missed_where_sqlite_sees_it(path):
    intact, random = path.read_bytes(), Random(2)
    used = [page for (page,) in execute(path, "SELECT pageno FROM dbstat WHERE name <> 'sqlite_schema'")]
    for _ in range(60):
        path.write_bytes(intact)
        at = (random.choice(used) - 1) * PAGE + random.randrange(300, PAGE)
        overwrite(path, at, bytes([intact[at] ^ 1 << random.randrange(8)]))
        if verified(path).ok:
            assert execute(path, "PRAGMA integrity_check") == [("ok",)], at


def test_a_new_feature_level_during_a_check_is_not_damage(tmp_path):
    with closing(Database(tmp_path / "main-1.db", STORE_MIGRATIONS, cache_bytes=0, schema=2)) as database:
        database.commit(1, 1)
        with closing(GradualCheck(database.path, "main", Bookmark(), None)) as check:
            steps = [check.step(), check.step()]
            database.migrate_durably(len(STORE_MIGRATIONS))
            steps += [check.step() for _ in range(20)]
    assert steps[1] == ([], False)
    assert steps[-1] == ([], True)
    assert not any(found for found, _ in steps)


def is_sound(path: Path) -> bool:
    """Verify with SQLite's integrity check, which takes the place of the scans of its own indexes."""
    found = Findings()
    with closing(open_connection(path, cache_bytes=0, read_only=True)) as connection:
        StoreVerifier(connection, "main", found).verify(structure=True)
    return found.ok


@pytest.mark.sampled
@pytest.mark.parametrize(
    "sql",
    [
        "DELETE FROM tagged WHERE position = 2; UPDATE tag SET events = events - 1",
        "DELETE FROM related WHERE position = 1",
        "DROP INDEX event_by_id",
    ],
)
def test_damage_to_indexes_that_sqlite_accepts_is_found(path, sql):
    execute(path, sql)
    assert execute(path, "PRAGMA integrity_check") == [("ok",)]
    assert not is_sound(path)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["leaf", "internal"])
@pytest.mark.parametrize("index", ["event_by_stream", "event_by_id", "event_by_type"])
def test_sqlite_finds_the_changed_entries_that_a_scan_finds(path, index, kind):
    end, intact = pages(path, index, kind)[0][0] * PAGE, path.read_bytes()
    for at in (end - 1, end - 3):
        path.write_bytes(intact)
        overwrite(path, at, bytes([intact[at] ^ 16]))
        assert not is_sound(path) or verified(path).ok


def doubted(path: Path, step: int = 1) -> set[int]:
    """The events that a copy reads again."""
    with closing(apsw.Connection(str(path))) as connection:
        rows = connection.execute("SELECT * FROM event").fetchall()[::step]
        return {*Chains(connection).unproven(rows)}


def test_a_copy_doubts_an_event_with_any_changed_column(path):
    assert doubted(path) == set()
    columns = dict(enumerate(execute(path, "SELECT name FROM pragma_table_info('event') WHERE NOT pk"), 700))
    for position, (name,) in columns.items():
        execute(path, f"UPDATE event SET {name} = 777 WHERE position = ?", position)
    execute(path, "DELETE FROM event WHERE position = 2000")
    assert doubted(path) >= {*columns, 2_000 + STREAMS}


def test_a_copy_doubts_an_event_that_a_search_misses(path):
    assert not doubted(path, 2)
    end = pages(path, "event", "internal")[0][0] * PAGE
    overwrite(path, end - 1, bytes([path.read_bytes()[end - 1] + STREAMS]))
    assert doubted(path, 2)  # SQLite reaches the very next position without a search
