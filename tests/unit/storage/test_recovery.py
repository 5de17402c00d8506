"""Opening a data directory: a consistent one is opened, and an inconsistent one is refused with the remedy."""

from __future__ import annotations

import shutil

import apsw
import pytest

from shoal.config import StoreConfig
from shoal.errors import ConfigError, DataDirLocked, StorageError
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.node.node import Node
from shoal.storage.engine.engine import Engine
from shoal.storage.recovery import Lock
from shoal.storage.tables.schema import SCHEMAS
from shoal.types import ANY_VERSION, NO_STREAM
from tests.support.fixtures.levels import NEXT_LEVEL, add_next_level
from tests.support.fixtures.nodes import (
    FailingFiles,
    commit,
    entry,
    events,
    everything,
    image,
    inline_dependencies,
    journal_in,
    opened,
    segments,
    small,
)


@pytest.fixture(autouse=True)
def blocking_is_fine(nothing_blocks_the_loop):
    """Turns off the check for blocking I/O on the event loop, because these tests run nodes without worker threads."""
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


async def filled(directory, count=3):
    async with opened(small(directory), inline_dependencies()) as node:
        for n in range(count):
            await node.store("main").streams.append(f"s{n}", NO_STREAM, events(3))
        return await everything(node)


async def refused(directory, match):
    with pytest.raises(StorageError, match=match):
        await Node.open(small(directory), dependencies=inline_dependencies())


async def test_a_missing_journal_is_refused(tmp_path):
    await filled(tmp_path)
    shutil.rmtree(tmp_path / "journal")
    await refused(tmp_path, "journal is missing")


async def test_a_database_ahead_of_its_journal_is_refused(tmp_path):
    await filled(tmp_path / "a", 1)
    image(tmp_path / "a", tmp_path / "b")
    async with opened(small(tmp_path / "b"), inline_dependencies()) as node:
        await node.store("main").streams.append("more", NO_STREAM, events(3))
    shutil.rmtree(tmp_path / "b" / "journal")
    shutil.copytree(tmp_path / "a" / "journal", tmp_path / "b" / "journal")
    await refused(tmp_path / "b", "the journal ends at")


async def test_a_database_behind_its_journals_beginning_is_refused(tmp_path):
    await filled(tmp_path / "a", 1)
    image(tmp_path / "a", tmp_path / "b")
    async with opened(small(tmp_path / "b"), inline_dependencies()) as node:
        for _ in range(60):
            await node.store("main").streams.append("more", ANY_VERSION, events(1, size=4_000))
        for _ in range(3):
            await commit(node)
    assert segments(tmp_path / "b" / "journal")[0].name > "0000000000000001.seg"
    shutil.rmtree(tmp_path / "b" / "db")
    shutil.copytree(tmp_path / "a" / "db", tmp_path / "b" / "db")
    await refused(tmp_path / "b", "the journal begins at entry")


async def test_a_stores_missing_disk_is_named_before_a_salvage(tmp_path):
    disk = tmp_path / "disk"
    config = small(tmp_path / "card", StoreConfig("main", data_dir=disk))
    async with opened(config, inline_dependencies()) as node:
        for _ in range(60):
            await node.store("main").streams.append("s", ANY_VERSION, events(1, size=4_000))
        for _ in range(3):
            await commit(node)
    disk.rename(tmp_path / "unplugged")
    for _ in range(2):
        with pytest.raises(StorageError, match=f"is mounted .{disk}.*shoal salvage [^`]* --config "):
            await Node.open(config, dependencies=inline_dependencies())
    shutil.rmtree(disk)
    (tmp_path / "unplugged").rename(disk)
    async with opened(config, inline_dependencies()) as node:
        assert len(await node.store("main").streams.read("s")) == 60


async def test_the_database_of_another_journal_is_refused(tmp_path):
    await filled(tmp_path / "a")
    await filled(tmp_path / "b")
    shutil.rmtree(tmp_path / "b" / "db")
    shutil.copytree(tmp_path / "a" / "db", tmp_path / "b" / "db")
    await refused(tmp_path / "b", "another journal")


async def test_the_store_file_of_another_journal_is_refused(tmp_path):
    await filled(tmp_path / "a")
    await filled(tmp_path / "b")
    (theirs,), (ours,) = ((tmp_path / n / "db" / "g1").glob("main-*.db") for n in "ab")
    shutil.copy(theirs, ours)
    await refused(tmp_path / "b", "another journal")


@pytest.mark.parametrize("content", ["", "../../etc", "a/b"])
async def test_a_damaged_pointer_is_refused(tmp_path, content):
    await filled(tmp_path)
    (tmp_path / "db" / "CURRENT").write_text(content)
    await refused(tmp_path, "does not name a generation")


async def test_a_file_of_a_later_release_is_refused(tmp_path):
    import apsw

    await filled(tmp_path)
    (path,) = (tmp_path / "db" / "g1").glob("main-*.db")
    connection = apsw.Connection(str(path))
    connection.execute("PRAGMA user_version = 99")
    connection.close()
    await refused(tmp_path, "later release")


async def test_what_was_not_committed_comes_from_the_journal(tmp_path):
    async with opened(small(tmp_path / "live"), inline_dependencies()) as node:
        store = node.store("main")
        await store.streams.append("a", NO_STREAM, events(3))
        await commit(node)
        await store.streams.append("b", NO_STREAM, events(3))
        await node.create_store("late")
        await node.store("late").streams.append("c", NO_STREAM, events(1))
        await node.create_store("dropped")
        await node.drop_store("dropped")
        live = await everything(node)
        killed = image(tmp_path / "live", tmp_path / "killed")
    for _ in range(2):
        async with opened(small(killed), inline_dependencies()) as again:
            assert await everything(again) == live
        assert not list((killed / "db").rglob("dropped-*"))


async def test_a_torn_tail_is_reported(tmp_path):
    await filled(tmp_path)
    (path,) = segments(tmp_path / "journal")
    journal = journal_in(tmp_path / "journal")
    end = journal._segments[-1].end
    journal.close()
    with path.open("r+b") as file:
        file.seek(end)
        file.write(b"SREC of a batch that was never finished")
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert "power cut" in node.notes[0]
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert node.notes == []


async def test_an_entry_no_release_can_read_is_refused_not_skipped(tmp_path):
    await filled(tmp_path)
    journal = journal_in(tmp_path / "journal")
    journal.append_records([entry(journal.last_index + 1, b"\xff of a later release")])
    journal.close()
    await refused(tmp_path, "codec version 255.*Install the release")


@pytest.mark.sampled
@pytest.mark.parametrize("steps", range(1, 60, 3))
async def test_a_start_that_fails_at_any_file_call_can_be_repeated(tmp_path, steps):
    """Whichever file operation fails during the first start, the second start must succeed."""
    files = FailingFiles(at=steps, code=5)
    try:
        async with opened(small(tmp_path), inline_dependencies(files)) as node:
            await node.store("main").streams.append("s", NO_STREAM, events(1))
    except Exception as error:  # noqa: BLE001 - the next start must work after any error
        assert "Input/output" in str(error)
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert await node.store("main").streams.get_version("s") in {-1, 0}
        await node.store("main").streams.append("t", NO_STREAM, events(1))


def test_a_lock_is_exclusive_until_closed(tmp_path):
    lock = Lock(tmp_path / "new" / "dir")
    with pytest.raises(DataDirLocked):
        Lock(tmp_path / "new" / "dir")
    lock.close()
    Lock(tmp_path / "new" / "dir").close()


def test_an_unusable_directory_is_refused_with_the_remedy(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="choose another"):
        Lock(tmp_path / "file" / "below")


async def test_a_start_reports_an_interrupted_confirmation_of_a_feature_level(tmp_path, monkeypatch):
    async with opened(small(tmp_path / "a"), inline_dependencies()) as node:
        add_next_level(monkeypatch, node)
        image(tmp_path / "a", tmp_path / "before")
        await node._writer.raise_file_level(NEXT_LEVEL)
        image(tmp_path / "a", tmp_path / "cut")
    async with opened(small(tmp_path / "before"), inline_dependencies()) as node:
        assert "can open it again" in "\n".join(node.notes)
    async with opened(small(tmp_path / "cut"), inline_dependencies()) as node:
        notes = "\n".join(node.notes)
        assert "run `shoal cluster confirm` again" in notes
        assert "can open it again" not in notes


async def test_databases_rebuilt_from_the_journal_are_refused_by_earlier_releases_at_once(
    tmp_path, monkeypatch
):
    """The rebuilt databases get the current schema version before the journal is replayed.

    Otherwise, after an interrupted rebuild, an earlier release could open them and apply newer log entries incorrectly.
    """
    await filled(tmp_path)
    shutil.rmtree(tmp_path / "db")

    def cut(*_args):
        raise StorageError("the power went")

    monkeypatch.setattr(Engine, "replay", cut)
    await refused(tmp_path, "the power went")
    connection = apsw.Connection(str(tmp_path / "db" / "g1" / "catalog.db"))
    assert connection.pragma("user_version") == SCHEMAS[LATEST_LEVEL].catalog
    connection.close()


async def test_data_stays_at_its_level_though_its_last_store_is_dropped(tmp_path, monkeypatch):
    await filled(tmp_path)
    add_next_level(monkeypatch)
    async with opened(small(tmp_path), inline_dependencies()) as node:
        await node.drop_store("main")
    async with opened(small(tmp_path), inline_dependencies()) as node:
        assert list(node.stores) == ["main"]
        assert node.feature_level.status().confirmed == LATEST_LEVEL
