"""On a full disk, appends are refused while reads and deletes work. Appends resume when space is free again."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os

import apsw
import pytest

from shoal.errors import DiskFull, InvalidRequest, ShoalError, ShuttingDown, StreamNotFound, Timeout
from shoal.node.node import Dependencies, Node
from shoal.storage.engine.engine import Engine
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NO_STREAM
from tests.support.fixtures.levels import NEXT_LEVEL, add_next_level
from tests.support.fixtures.nodes import (
    SEGMENT,
    FailingFiles,
    commit,
    events,
    everything,
    hold_reserve,
    image,
    opened,
    settle,
    small,
)


def dependencies(files: FailingFiles) -> Dependencies:
    return Dependencies(clock=FakeClock(), files=files)


async def append_until_full(store) -> int:
    """Appends events of 4 KB until one is refused, and returns how many were stored."""
    for number in range(10_000):
        try:
            await store.streams.append("s", ANY_VERSION, events(1, size=4_000))
        except DiskFull as error:
            assert error.outcome == "not-applied"
            assert error.retryable
            return number
    raise AssertionError("the disk never filled up")


async def test_appends_are_refused_reads_work_and_recovery_is_automatic(tmp_path):
    files = FailingFiles()
    async with opened(small(tmp_path), dependencies(files)) as node:
        store = node.store("main")
        files.free = 0
        stored = await append_until_full(store)
        assert stored > 5
        assert len(await store.streams.read("s", count=1_000)) == stored
        with pytest.raises(DiskFull):
            await store.streams.append("t", NO_STREAM, events(1, size=9_000))
        with pytest.raises(DiskFull):
            await store.snapshots.save("s", 1, {"pad": "x" * 9_000})
        assert node.info()["disk_full"]
        files.free = None
        node._free_space._on_reserve(await asyncio.to_thread(node._free_space._hold))
        assert await store.streams.append("s", stored - 1, events(1, size=9_000)) == stored
        assert not node.failed.done()
    async with opened(small(tmp_path)) as node:
        assert len(await node.store("main").streams.read("s", count=1_000)) == stored + 1


async def test_a_journal_without_room_is_reported_although_the_reserve_exists(tmp_path):
    files = FailingFiles()
    async with opened(small(tmp_path, reserve_bytes=4 * SEGMENT), dependencies(files)) as node:
        assert await hold_reserve(node)
        files.free = 2 * SEGMENT
        await append_until_full(node.store("main"))
        node._free_space._on_reserve(await asyncio.to_thread(node._free_space._hold))
        assert (tmp_path / "reserve").exists()
        assert node.info()["disk_full"]
        files.free = 3 * SEGMENT
        node._free_space._on_reserve(await asyncio.to_thread(node._free_space._hold))
        assert not node.info()["disk_full"]
        await node.store("main").streams.append("s", ANY_VERSION, events(1, size=4_000))


async def test_a_delete_uses_the_reserve_when_no_space_is_free(tmp_path):
    """The delete needs a new journal segment.

    The node makes room by removing the file that reserves emergency space.
    """

    class Bounded(FailingFiles):
        def allocate(self, fd, size):
            held = (tmp_path / "reserve").exists()
            if self.free == 0 and held and size == SEGMENT:
                raise OSError(errno.ENOSPC, "no room")
            self._files.allocate(fd, size)

    files = Bounded()
    async with opened(small(tmp_path, reserve_bytes=4 * SEGMENT), dependencies(files)) as node:
        store = node.store("main")
        assert await hold_reserve(node)
        spare = tmp_path / "journal" / "spare"
        files.free = 0
        stored = await append_until_full(store)
        if spare.exists():
            spare.unlink()
        for _ in range(20):  # Fill the rest of the current journal segment with delete commands.
            await asyncio.gather(*(store.streams.delete(f"gone-{n}" * 20) for n in range(100)))
            if not (tmp_path / "reserve").exists():
                break
        assert not (tmp_path / "reserve").exists()
        await store.streams.delete("s", hard=False)
        with pytest.raises(StreamNotFound):
            await store.streams.read("s")
        assert stored
        assert not node.failed.done()
        with pytest.raises(DiskFull):
            await store.streams.append("t", ANY_VERSION, events(1))
        files.free = None
        node._free_space._on_reserve(await hold_reserve(node))
        await store.streams.append("t", ANY_VERSION, events(1))
    async with opened(small(tmp_path)) as node:
        assert await node.store("main").streams.list_streams() == ["t"]


async def test_events_removed_from_under_a_subscription_are_recorded_on_a_full_disk(tmp_path):
    files = FailingFiles()
    async with opened(small(tmp_path), dependencies(files)) as node:
        store = node.store("main")
        await store.subscriptions.create("stream", "s", "mail")
        files.free = 0
        stored = await append_until_full(store)
        await store.streams.scavenge("s", keep_versions=1, require_snapshot=False, force=True)
        # The forced removal has just written to `$retention`. Clients still cannot append to that stream.
        with pytest.raises(InvalidRequest, match="only the store writes"):
            await store.streams.append("$retention", ANY_VERSION, events(1))
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        assert len(await store.streams.read("s", allow_removed=True)) == 1
        (loss,) = await store.streams.read("$retention")
        assert (loss.data["first_version"], loss.data["last_version"]) == (0, stored - 2)


async def test_alarms_can_save_their_state_on_a_full_disk(tmp_path):
    files, content = FailingFiles(), b'"%s"' % (b"x" * 9_000)
    async with opened(small(tmp_path), dependencies(files)) as node:
        document = node.store("main").private_document("test")
        await document.load()
        files.free = 0
        await append_until_full(node.store("main"))
        await document.save(content, b"{}")
        assert await document.load() == (content, b"{}")


@pytest.mark.parametrize("name", ["write", "sync_data"])
async def test_a_failed_write_or_sync_stops_the_node_and_is_never_retried(tmp_path, name):
    files = FailingFiles(code=errno.EIO, only=name)
    node = await Node.open(small(tmp_path), dependencies=dependencies(files))
    store = node.store("main")
    await store.streams.append("s", NO_STREAM, events(1))
    files.at = len(files.calls) + 1
    with pytest.raises(Timeout) as caught:
        await store.streams.append("s", ANY_VERSION, events(1))
    assert caught.value.outcome == "unknown"
    assert isinstance(node.failed.exception(), OSError)
    with pytest.raises(ShuttingDown):
        await store.streams.append("s", ANY_VERSION, events(1))
    assert files.calls[files.at :] == []
    await node.close()
    async with opened(small(tmp_path)) as again:
        assert await again.store("main").streams.get_version("s") in {0, 1}


async def test_closing_while_the_disk_fails_does_not_hang(tmp_path):
    files = FailingFiles(code=errno.EIO, only="sync_data")
    node = await Node.open(small(tmp_path), dependencies=dependencies(files))
    files.at = len(files.calls) + 1
    waiting = asyncio.ensure_future(node.store("main").streams.append("s", NO_STREAM, events(1)))
    await asyncio.sleep(0)
    async with asyncio.timeout(5):
        await node.close()
    with pytest.raises(ShoalError):
        await waiting
    assert node.failed.done()


# ------------------------------------------------------------------------------- a full disk under SQLite


class FullVFS(apsw.VFS):
    """A SQLite VFS that behaves like a full disk while `full` is set."""

    def __init__(self) -> None:
        self.full = False
        self.name = f"full-{id(self)}"
        super().__init__(self.name, base="")

    def xOpen(self, name, flags):  # noqa: N802 - SQLite defines the name
        return FullFile(self, name, flags)


class FullFile(apsw.VFSFile):
    """A SQLite file that simulates a full disk by failing writes to the write-ahead log.

    Writes to other files succeed, because SQLite does not report errors while it closes a file.
    """

    def __init__(self, vfs, name, flags):
        self._vfs = vfs
        self._wal = bool(flags[0] & apsw.SQLITE_OPEN_WAL)
        super().__init__("", name, flags)

    def xWrite(self, data, offset):  # noqa: N802 - SQLite's name
        if self._vfs.full and self._wal:
            raise apsw.FullError("no room")
        super().xWrite(data, offset)


@pytest.fixture
def full():
    vfs = FullVFS()
    yield vfs
    vfs.unregister()


async def test_a_commit_on_a_full_disk_is_rolled_back_and_replayed_from_the_journal(tmp_path, full):
    """No acknowledged event is lost when a full disk makes SQLite roll back its transaction."""
    files = FailingFiles()
    config = small(tmp_path, reserve_bytes=SEGMENT)
    async with opened(config, Dependencies(clock=FakeClock(), files=files, vfs=full.name)) as node:
        store = node.store("main")
        assert await hold_reserve(node)
        node._reserve.release = _also(node._reserve.release, lambda: setattr(full, "full", False))
        node._writer._release_reserve = node._reserve.release
        await store.streams.append("a", NO_STREAM, events(3))
        await commit(node)
        committed = node._engine.catalog.applied_index
        await store.streams.append("a", 2, events(3))
        await store.streams.append("b", NO_STREAM, events(2))
        await store.streams.delete("a")
        await settle(node)
        full.full = True
        await commit(node)
        assert not node.failed.done()
        assert not full.full  # The reserve was released.
        assert node._engine.catalog.applied_index > committed
        with pytest.raises(DiskFull):
            await store.streams.append("c", NO_STREAM, events(1))
        await store.streams.delete("b")
        node._free_space._on_reserve(await hold_reserve(node))
        await store.streams.append("c", NO_STREAM, events(1))
        await commit(node)
        live = await everything(node)
        assert live["main"]["head"] == 9
        assert (await node.verify()).problems == []
        killed = await asyncio.to_thread(image, tmp_path, tmp_path.with_name("killed"))
    for directory in (tmp_path, killed):
        async with opened(small(directory)) as again:
            assert await everything(again) == live
            assert (await again.verify()).problems == []


def _also(first, second):
    def both():
        first()
        second()

    return both


def _also_first(first, second):
    def both(argument):
        first()
        second(argument)

    return both


async def test_nothing_is_appended_while_the_reserve_cannot_be_allocated(tmp_path, caplog):
    """The reserve is a file that the node deletes when the disk fills. Without it, SQLite might never recover."""
    files = FailingFiles()
    files.free = 5 * SEGMENT
    caplog.set_level("INFO")
    async with opened(small(tmp_path, reserve_bytes=4 * SEGMENT), dependencies(files)) as node:
        store = node.store("main")
        await hold_reserve(node)
        await settle(node)
        await asyncio.sleep(0)
        with pytest.raises(DiskFull, match=f"{6 * SEGMENT:,} bytes are free"):
            await store.streams.append("s", NO_STREAM, events(1))
        assert node.info()["disk_full"]
        await store.streams.delete("s")
        files.free = None
        node._free_space._on_reserve(await hold_reserve(node))
        assert await store.streams.append("s", NO_STREAM, events(1)) == 0
    assert [
        record.levelname for record in caplog.records if record.name == "shoal.storage.disk.free_space"
    ] == [
        "WARNING",
        "INFO",
    ]


async def test_startup_on_a_full_disk_fails_with_a_clear_message(tmp_path):
    class Full(FailingFiles):
        def allocate(self, fd, size):
            raise OSError(errno.ENOSPC, "no room")

    with pytest.raises(DiskFull, match="too few to start; free some space, then start again"):
        async with opened(small(tmp_path), dependencies(Full())):
            pass


async def test_if_the_reserve_is_not_enough_the_node_stops_and_nothing_is_lost(tmp_path, full):
    node = await Node.open(small(tmp_path), dependencies=Dependencies(clock=FakeClock(), vfs=full.name))
    store = node.store("main")
    await store.streams.append("a", NO_STREAM, events(3))
    await settle(node)
    full.full = True
    await commit(node)
    assert isinstance(node.failed.exception(), DiskFull)
    assert "start again" in str(node.failed.exception())
    await node.close()
    async with opened(small(tmp_path)) as again:
        assert await again.store("main").streams.get_version("a") == 2


async def test_a_node_that_stops_for_its_disk_lets_a_consumer_try_another_node(tmp_path, full):
    node = await Node.open(small(tmp_path), dependencies=Dependencies(clock=FakeClock(), vfs=full.name))
    store = node.store("main")
    await store.subscriptions.create("stream", "a", "mail")
    await store.streams.append("a", NO_STREAM, events(3))
    await settle(node)
    full.full = True
    await commit(node)
    with pytest.raises(ShuttingDown, match="the storage failed") as caught:
        await store.subscriptions.parked("mail")
    assert caught.value.retryable
    await node.close()


async def test_a_first_start_fails_if_the_disk_fills_up_during_bootstrap(tmp_path, monkeypatch):
    def no_space(_engine, level):
        if level > 1:
            raise apsw.FullError("no room")

    monkeypatch.setattr(Engine, "raise_file_level", no_space)
    with pytest.raises(DiskFull, match="free some space"):
        async with asyncio.timeout(10), opened(small(tmp_path)):
            pass


async def test_confirming_a_level_on_a_full_disk_changes_nothing_and_can_be_retried(
    tmp_path, full, monkeypatch
):
    async with opened(small(tmp_path), Dependencies(clock=FakeClock(), vfs=full.name)) as node:
        await node.store("main").streams.append("a", NO_STREAM, events(3))
        await commit(node)
        add_next_level(monkeypatch, node)
        node._writer._release_reserve = lambda: setattr(full, "full", False)
        migrate = node._engine.catalog.migrate_durably
        node._engine.catalog.migrate_durably = _also_first(lambda: setattr(full, "full", True), migrate)
        with pytest.raises(DiskFull, match="free some space"):
            await node.feature_level.confirm(NEXT_LEVEL)
        assert not node.failed.done()
        assert node.feature_level.status().confirmed == NEXT_LEVEL - 1
        node._engine.catalog.migrate_durably = migrate
        await node.feature_level.confirm(NEXT_LEVEL)
        assert node.feature_level.status().confirmed == NEXT_LEVEL
        assert (await node.verify()).problems == []


async def test_a_store_created_since_the_last_commit_survives_the_rollback(tmp_path, full):
    """A rollback reopens the store's database file. Later reads must use the new connection, not the closed one."""
    async with opened(small(tmp_path), Dependencies(clock=FakeClock(), vfs=full.name)) as node:
        await commit(node)
        other = await node.create_store("other")
        await other.streams.append("s", NO_STREAM, events(2))
        await settle(node)
        node._writer._release_reserve = lambda: setattr(full, "full", False)
        full.full = True
        await commit(node)
        assert not node.failed.done()
        assert await other.streams.list_streams() == ["s"]
        assert len(await other.streams.read("s")) == 2


async def test_a_store_dropped_and_recreated_since_the_last_commit_survives_the_rollback(tmp_path):
    """A store that was dropped and recreated keeps its new events when a full disk rolls back a SQLite commit.

    The rollback brings back the old store, and replaying the journal drops it again.
    """
    async with opened(small(tmp_path, commit_rows=2)) as node:
        old = await node.create_store("other")
        await old.streams.append("old", NO_STREAM, events(5))
        await commit(node)
        node._writer.commit, writer_commit = (lambda: None), node._writer.commit
        await node.drop_store("other")
        new = await node.create_store("other")
        await settle(node)
        catalog_commit = node._engine.catalog.commit
        refused = []

        def once(index, term):
            if not refused:
                refused.append(index)
                raise apsw.FullError("no room")
            catalog_commit(index, term)

        node._engine.catalog.commit = once
        await new.streams.append("new", NO_STREAM, events(3))
        await settle(node)
        assert refused
        node._writer.commit = writer_commit
        assert await new.streams.list_streams() == ["new"]
        assert (await new.streams.read_all())[-1].position == 3
        assert not node.failed.done()
        await commit(node)
        assert (await node.verify()).problems == []
    async with opened(small(tmp_path)) as again:
        assert await again.store("other").streams.list_streams() == ["new"]


async def test_a_node_closes_on_a_full_disk_without_losing_events(tmp_path, full):
    node = await Node.open(small(tmp_path), dependencies=Dependencies(clock=FakeClock(), vfs=full.name))
    await node.store("main").streams.append("a", NO_STREAM, events(3))
    full.full = True
    await node.close()
    full.full = False
    async with opened(small(tmp_path)) as again:
        assert await again.store("main").streams.get_version("a") == 2


# ------------------------------------------------------------------------------- a real full disk


@pytest.fixture
def tiny_disk(tmp_path):
    """A tmpfs of 3 MiB if mounting is allowed. Otherwise a plain directory, and the test simulates the full disk."""
    target = tmp_path / "disk"
    target.mkdir()
    libc = ctypes.CDLL(None, use_errno=True)
    mounted = libc.mount(b"tmpfs", str(target).encode(), b"tmpfs", 0, b"size=3m") == 0
    yield target, mounted
    if mounted:
        libc.umount2(str(target).encode(), 2)


async def test_a_disk_filled_by_another_process_loses_nothing(tiny_disk):
    """Appends are refused while the disk is full, and resume when space is freed."""
    directory, mounted = tiny_disk
    files = FailingFiles()
    config = small(directory / "data", reserve_bytes=4 * SEGMENT)
    async with opened(config, dependencies(files)) as node:
        store = node.store("main")
        await store.streams.append("before", NO_STREAM, events(3))
        await asyncio.to_thread(_fill, directory, files, mounted)
        stored = await append_until_full(store)
        assert len(await store.streams.read_all(count=1_000)) == stored + 3
        await store.streams.delete("before")
        assert not node.failed.done()
        (directory / "filler").unlink(missing_ok=True)
        files.free = None
        if node.sequencer.disk_full is not None:
            node._free_space._on_reserve(await hold_reserve(node))
        await store.streams.append("after", NO_STREAM, events(3, size=8_000))
        live = await everything(node)
    async with opened(config) as again:
        assert await everything(again) == live
        assert (await again.verify()).problems == []


def _fill(directory, files, mounted):
    if not mounted:
        files.free = 0
        return
    fd = os.open(directory / "filler", os.O_CREAT | os.O_WRONLY)
    try:
        while True:
            os.write(fd, bytes(4096))
    except OSError as error:
        assert error.errno == errno.ENOSPC
    finally:
        os.close(fd)


async def test_a_node_starts_on_a_full_disk(tiny_disk):
    """Startup releases the disk space that was kept in reserve, and the stored events can be read."""
    directory, mounted = tiny_disk
    files = FailingFiles()
    config = small(directory / "data", reserve_bytes=8 * SEGMENT)
    async with opened(config, dependencies(files)) as node:
        await node.store("main").streams.append("s", NO_STREAM, events(3))
        assert await hold_reserve(node)
    (directory / "data" / "journal" / "spare").unlink(missing_ok=True)
    await asyncio.to_thread(_fill, directory, files, mounted)
    async with opened(config, dependencies(files)) as node:
        assert len(await node.store("main").streams.read("s")) == 3
        assert not node.failed.done()
