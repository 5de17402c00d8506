"""A damaged database is rebuilt if the journal is complete. Otherwise severe damage prevents startup."""

from __future__ import annotations

import asyncio

import apsw
import pytest

from shoal.errors import DatabaseCorrupt, JournalCorrupt, StorageError
from shoal.model.machine.commands import CreateSubscription, Definition, Parked, Settle
from shoal.node.node import Node
from shoal.storage import recovery
from shoal.storage.engine import engine
from shoal.storage.verify import verify
from shoal.types import ANY_VERSION, NO_STREAM, SubscriptionOptions
from tests.support.fixtures.nodes import (
    commit,
    events,
    everything,
    inline_dependencies,
    opened,
    segments,
    small,
    submit,
)
from tests.support.simulation.seeds import quick_first
from tests.support.waiting import TIMEOUT_S


@pytest.fixture(autouse=True)
def blocking_is_fine(nothing_blocks_the_loop):
    """Allows blocking calls, because these nodes run in one thread."""
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


async def subscribe(store) -> None:
    """Creates a subscription with some settled and some parked events."""
    definition = Definition("all", b"{}", "beginning")
    made = await submit(store, CreateSubscription("main", "mail", definition, SubscriptionOptions(), []))
    parked = [Parked(at, "s0", "not been acknowledged", 3) for at in (1, 2)]
    await submit(store, Settle("main", "mail", made.state.generation, 9, [12], parked, [], [(11, 1)]))


async def filled(directory, *, drop_journal: bool = False) -> dict:
    """Fills a node, closes it, and returns what it contained."""
    async with opened(small(directory), inline_dependencies()) as node:
        store = node.store("main")
        for turn in range(12):
            await store.streams.append(
                f"s{turn % 3}", ANY_VERSION, events(20, tags=["t", f"t{turn}"], size=200)
            )
        await store.snapshots.save("s0", 5, {"n": 1})
        await store.streams.delete("s1")
        await subscribe(store)
        if drop_journal:
            for _ in range(40):
                await store.streams.append("more", ANY_VERSION, events(1, size=8_000))
            await commit(node)
            for _ in range(5):
                await asyncio.sleep(0)
            await commit(node)
            for _ in range(5):
                await asyncio.sleep(0)
        return await everything(node)


def database(directory):
    (path,) = (directory / "db" / "g1").glob("main-*.db")
    return path


def first_page(path):
    data = bytearray(path.read_bytes())
    data[:100] = b"\xff" * 100
    path.write_bytes(data)


def middle_pages(path):
    data = bytearray(path.read_bytes())
    for page in range(2, len(data) // 4096, 2):
        data[page * 4096 : page * 4096 + 512] = b"\xa5" * 512
    path.write_bytes(data)


def pages_of_events(path):
    connection = apsw.Connection(str(path))
    pages = [
        page
        for (page,) in connection.execute("SELECT pageno FROM dbstat WHERE name='event' AND pagetype='leaf'")
    ]
    connection.close()
    data = bytearray(path.read_bytes())
    for page in pages:
        data[(page - 1) * 4096 : (page - 1) * 4096 + 64] = b"\xa5" * 64
    path.write_bytes(data)


def truncated(path):
    data = path.read_bytes()
    path.write_bytes(data[: len(data) // 8192 * 4096])


def odd_length(path):
    path.write_bytes(path.read_bytes()[:5_000])


def empty(path):
    path.write_bytes(b"")


def gone(path):
    path.unlink()


DAMAGES = [first_page, middle_pages, truncated, odd_length, empty, gone]


@pytest.mark.sampled
@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_damaged_store_file_is_rebuilt_from_a_whole_journal(tmp_path, damage):
    live = await filled(tmp_path)
    damage(database(tmp_path))
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert await everything(node) == live
        assert (await node.verify()).problems == []
        if damage not in {empty, gone}:
            assert "rebuilt from the journal" in node.notes[0]
            assert list((tmp_path / "db" / "quarantine-1").glob("main-*.db"))
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert await everything(node) == live
        assert node.notes == []


@pytest.mark.sampled
@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_damaged_catalogue_is_rebuilt_from_a_whole_journal(tmp_path, damage):
    live = await filled(tmp_path)
    damage(tmp_path / "db" / "g1" / "catalog.db")
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert await everything(node) == live


@pytest.mark.sampled
@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_damaged_database_with_a_truncated_journal_prevents_startup(tmp_path, damage):
    await filled(tmp_path, drop_journal=True)
    assert segments(tmp_path / "journal")[0].name != "0000000000000001.seg"
    damage(database(tmp_path))
    before = {path.name: path.read_bytes() for path in (tmp_path / "db" / "g1").iterdir()}
    with pytest.raises((DatabaseCorrupt, StorageError), match="shoal salvage --data-dir"):
        await Node.open(small(tmp_path), dependencies=inline_dependencies())
    if damage not in {empty, gone}:
        after = {path.name: path.read_bytes() for path in (tmp_path / "db" / "g1").iterdir()}
        assert after.keys() >= before.keys()
        assert not list((tmp_path / "db").glob("quarantine-*"))


async def test_a_large_file_is_checked_after_a_reader_found_damage(tmp_path, monkeypatch):
    """A read that finds damage stops the node and leaves a marker file, so the next startup checks every page."""
    live = await filled(tmp_path)
    monkeypatch.setattr(engine, "CHECKED_BYTES", 0)
    pages_of_events(database(tmp_path))
    node = await Node.open(small(tmp_path), dependencies=inline_dependencies())
    with pytest.raises(DatabaseCorrupt, match="Restart the node"):
        await node.store("main").streams.read_all(count=1_000)
    assert isinstance(node.failed.exception(), DatabaseCorrupt)
    assert (tmp_path / "db" / "g1" / recovery.SUSPECT).exists()
    await node.close()
    async with opened(small(tmp_path), inline_dependencies()) as again:
        assert await everything(again) == live
        assert not (tmp_path / "db" / "g1" / recovery.SUSPECT).exists()


async def test_damage_found_by_the_writer_stops_the_node_and_the_next_start_rebuilds(tmp_path, monkeypatch):
    live = await filled(tmp_path)
    monkeypatch.setattr(engine, "CHECKED_BYTES", 0)
    pages_of_events(database(tmp_path))
    node = await Node.open(small(tmp_path), dependencies=inline_dependencies())
    with pytest.raises((DatabaseCorrupt, apsw.CorruptError)):
        await node.store("main").streams.append("s0", ANY_VERSION, events(50))
        await commit(node)
        await asyncio.wait_for(asyncio.shield(node.failed), TIMEOUT_S)
    await node.close()
    async with opened(small(tmp_path), inline_dependencies()) as again:
        found = await everything(again)
        assert found["main"]["events"][: len(live["main"]["events"])] == live["main"]["events"]


async def test_a_damaged_journal_is_refused_and_left_unchanged_if_the_databases_lack_its_entries(tmp_path):
    await filled(tmp_path)
    next(tmp_path.glob("db/g1/main-*.db")).write_bytes(bytes(8_192))
    path = segments(tmp_path / "journal")[0]
    data = bytearray(path.read_bytes())
    data[6_000] ^= 1
    path.write_bytes(data)
    with pytest.raises(JournalCorrupt, match="backup"):
        await Node.open(small(tmp_path), dependencies=inline_dependencies())
    assert path.read_bytes() == data


async def test_verify_finds_any_changed_value(tmp_path):
    """Edits one value at a time directly in SQLite, covering every table. Verification must find each edit."""
    await filled(tmp_path)
    path = database(tmp_path)
    whole = path.read_bytes()
    changes = [
        "UPDATE event SET data = CAST(replace(CAST(data AS TEXT), '3', '4') AS BLOB) WHERE version = 3",
        "UPDATE event SET epoch_us = epoch_us + 1 WHERE position = 7",
        "UPDATE event SET type = type + 1 WHERE position = 7",
        "UPDATE event SET tags = NULL WHERE position = 9",
        "UPDATE event SET tags = x'ff' WHERE position = 9",
        "UPDATE event SET content_type = 'text/plain' WHERE position = 9",
        "UPDATE event SET metadata = x'7b7d' WHERE position = 9",
        "UPDATE event SET event_id = zeroblob(16) WHERE position = 9",
        "UPDATE event SET own_id = 1 WHERE position = 9",
        "UPDATE event SET reading_us = 5 WHERE position = 9",
        "UPDATE event SET chain = zeroblob(32) WHERE position = 9",
        "UPDATE event SET position = 100000 WHERE position = 9",
        "DELETE FROM event WHERE position = 9",
        "DELETE FROM event WHERE position = 240",
        "UPDATE stream SET name = 'other' WHERE name = 's0'",
        "UPDATE stream SET name = CAST(x'73ff' AS TEXT) WHERE name = 's0'",
        "UPDATE stream SET version = version - 1 WHERE name = 's0'",
        "UPDATE stream SET visible_from = 3 WHERE name = 's0'",
        "UPDATE stream SET tombstoned = 1 WHERE name = 's0'",
        "DELETE FROM stream WHERE name = 's0'",
        "UPDATE type SET name = 'other'",
        "UPDATE type SET events = events + 1",
        "UPDATE tag SET name = 'u' WHERE name = 't'",
        "UPDATE tag SET name = CAST(x'ff' AS TEXT) WHERE name = 't'",
        "UPDATE tag SET events = 1 WHERE name = 't'",
        "DELETE FROM tagged WHERE position = 9",
        "UPDATE snapshot SET data = x'31'",
        "UPDATE snapshot SET version = 6",
        "UPDATE subscription SET checkpoint = checkpoint + 1",
        "UPDATE parked SET replaying = 1 WHERE position = 2",
        "DELETE FROM subscription",
        "UPDATE meta SET value = 7 WHERE key = 'position'",
    ]
    for change in changes:
        path.write_bytes(whole)
        connection = apsw.Connection(str(path))
        connection.execute(change)
        connection.close()
        assert not verify(tmp_path).ok, change
    path.write_bytes(whole)
    assert verify(tmp_path).ok


async def test_verify_finds_a_changed_catalogue_and_startup_repairs_it(tmp_path):
    live = await filled(tmp_path)
    path = tmp_path / "db" / "g1" / "catalog.db"
    whole = path.read_bytes()
    for change in (
        "UPDATE store SET name = 'other'",
        "UPDATE store SET created_index = created_index + 1",
        "UPDATE store SET created_index = 'soon'",
        "UPDATE store SET name = CAST(x'73ff' AS TEXT)",
        "INSERT INTO store VALUES ('more', 3)",
        "DELETE FROM store",
        "UPDATE meta SET value = value + 1 WHERE key = 'applied_index'",
        "PRAGMA user_version = 99",
    ):
        path.write_bytes(whole)
        connection = apsw.Connection(str(path))
        connection.execute(change)
        connection.close()
        assert not verify(tmp_path).ok, change
    path.write_bytes(whole)
    assert verify(tmp_path).ok
    connection = apsw.Connection(str(path))
    # If startup trusted the empty table, it would delete the store's file.
    connection.execute("DELETE FROM store")
    connection.close()
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert await everything(node) == live
        assert "rebuilt from the journal" in node.notes[0]


@pytest.mark.slow
@pytest.mark.parametrize("step", quick_first([6_007, 2_003]))
async def test_verify_finds_flipped_bits_of_the_file_itself(tmp_path, step):
    """Verification always terminates, and it accepts a file only if the stored data is unchanged."""
    live = await filled(tmp_path)
    path = database(tmp_path)
    whole = path.read_bytes()
    missed = []
    for at in range(61, len(whole), step):
        damaged = bytearray(whole)
        damaged[at] ^= 0x41
        path.write_bytes(damaged)
        if verify(tmp_path).ok:
            missed.append(at)
    for at in missed:
        damaged = bytearray(whole)
        damaged[at] ^= 0x41
        path.write_bytes(damaged)
        async with opened(small(tmp_path), inline_dependencies()) as node:
            assert await everything(node) == live, at
        path.with_name(path.name + "-wal").unlink(missing_ok=True)


async def test_verify_names_a_damaged_journal(tmp_path):
    await filled(tmp_path)
    path = segments(tmp_path / "journal")[0]
    data = bytearray(path.read_bytes())
    data[6_000] ^= 1
    path.write_bytes(data)
    (problem,) = verify(tmp_path).problems
    assert str(path) in problem.where


@pytest.mark.slow
async def test_a_database_that_was_moved_away_is_rebuilt_or_startup_is_refused(tmp_path):
    """Operators will move the database directory, because `shoal verify` recommends that for a damaged database."""
    live = await filled(tmp_path)
    (tmp_path / "db").rename(tmp_path / "db.damaged")
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert await everything(node) == live
        assert (await node.verify()).problems == []
    other = tmp_path / "other"
    await filled(other, drop_journal=True)
    (other / "db").rename(other / "db.damaged")
    with pytest.raises(StorageError, match="the journal begins at entry"):
        async with opened(small(other), inline_dependencies()):
            pass


async def test_a_changed_subscription_is_rebuilt_from_a_whole_journal(tmp_path):
    """A checkpoint that is too high would skip events, so it must not be trusted."""
    live = await filled(tmp_path)
    assert live["main"]["parked"]
    connection = apsw.Connection(str(database(tmp_path)))
    connection.execute("UPDATE subscription SET checkpoint = 100")
    connection.close()
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert await everything(node) == live
        assert "subscription 'mail' is not what was stored" in node.notes[0]


async def test_verify_reports_a_directory_without_a_store(tmp_path):
    with pytest.raises(StorageError, match="holds no store"):
        verify(tmp_path)


async def test_verify_accepts_a_partly_removed_tombstoned_stream(tmp_path, monkeypatch):
    async with opened(small(tmp_path), inline_dependencies()) as node:
        store = node.store("main")
        await store.streams.append("gone", NO_STREAM, events(30))
        await store.streams.append("kept", NO_STREAM, events(3))
        await store.streams.delete("gone", hard=True)
        monkeypatch.setattr("shoal.storage.engine.store_db.RECLAIM_ROWS", 10)
        await commit(node)
        assert (await node.verify()).problems == []
    assert verify(tmp_path).problems == []
