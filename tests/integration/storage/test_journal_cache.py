"""Tests for a node whose data directory is only a cache, because its log is stored durably elsewhere.

SQLite never commits an entry that the journal lacks.
"""

from __future__ import annotations

import asyncio
import errno
import threading
from contextlib import asynccontextmanager

import msgspec
import pytest

from shoal.errors import ConfigError, DiskFull
from shoal.node.node import Dependencies, Node
from shoal.raft.entries import encode_configuration
from shoal.raft.log import Kind
from shoal.raft.messages import Entry
from shoal.storage.journal import cache
from shoal.storage.verify import verify
from shoal.store.common.ports import Proposed
from shoal.store.pipeline import decider
from tests.support.fixtures.nodes import (
    SEGMENT,
    FailingFiles,
    commit,
    events,
    everything,
    image,
    opened,
    segments,
    small,
)
from tests.support.waiting import eventually


class FakeExternalLog:
    """A fake consensus backend whose log is the list `entries`. Its node is the leader from the start."""

    role, serves, has_lease, is_alone, is_witness = "leader", True, True, False, False

    def __init__(self, entries, resources):
        self.entries, self.own, self.cache = entries, resources.own, resources.cache
        self.leader, self.journal = self.own.node_id, resources.opened.journal
        self.term = (entries[-1].term if entries else 0) + 1
        self.configuration = self.journal.configuration

    @property
    def commit_index(self):
        return len(self.entries)

    replicated_index = commit_index

    def start(self):
        missing = self.entries[self.journal.last_index :]
        self.cache.add(missing)
        self.take([*missing, self.append(Kind.NO_OP)])

    def append(self, kind, data=b""):
        self.entries.append(Entry(len(self.entries) + 1, self.term, int(kind), data))
        self.cache.add(self.entries[-1:])
        return self.entries[-1]

    def propose(self, payload, done, **_):
        asyncio.get_running_loop().call_soon(
            done, Proposed(self.append(Kind.NORMAL, payload).index, self.term)
        )

    async def change(self, configuration):
        self.configuration = configuration
        self.take([self.append(Kind.CONFIGURATION, encode_configuration(configuration))])
        return self.commit_index

    async def read_index(self, **_):
        return self.commit_index

    def ignore(self, *_):
        return False

    stop = dropped = send_bulk = transfer_if_full = ignore


def as_cache(data_dir, cluster_id="reef", **storage):
    return msgspec.structs.replace(small(data_dir, **storage), mode="jetstream", cluster_id=cluster_id)


@asynccontextmanager
async def caching(data_dir, log, files=None, **settings):
    async def adapter(resources):
        return FakeExternalLog(log, resources)

    config = as_cache(data_dir, **settings)
    async with await Node.open(config, dependencies=Dependencies(files=files), consensus=adapter) as node:
        await node.leadership.made
        yield node


async def fill(node, appends=3, size=0):
    for _ in range(appends):
        await node.store("main").streams.append("s", -2, events(1, size=size))
    return await everything(node)


@pytest.fixture
def no_background_writes(monkeypatch):
    monkeypatch.setattr(cache, "DELAY_S", 3_600)


@pytest.mark.usefixtures("no_background_writes")
async def test_appends_do_not_wait_for_the_journal_but_sqlite_does(tmp_path):
    log = []
    async with caching(tmp_path / "a", log) as node:
        before = await fill(node)
        assert node._journal.last_index <= len(log) - 3
        await commit(node)
        assert node._journal.last_index == len(log)
        image(tmp_path / "a", tmp_path / "killed")
    async with caching(tmp_path / "killed", log) as node:
        assert (node.notes, await everything(node)) == ([], before)


async def test_the_journal_is_written_in_the_background_and_replayed_whole(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "DELAY_S", 0)
    log = []
    async with caching(tmp_path / "a", log) as node:
        before = await fill(node)
        await eventually(lambda: node._journal.last_index >= len(log))
        image(tmp_path / "a", tmp_path / "killed")
    async with caching(tmp_path / "killed", log) as node:
        assert await everything(node) == before


@pytest.mark.usefixtures("no_background_writes")
async def test_large_batches_fill_segments_of_the_usual_size_which_are_dropped_later(tmp_path):
    async with caching(tmp_path, []) as node:
        await fill(node, 20, size=10_000)
        await asyncio.to_thread(node._cache.write)
        assert {path.stat().st_size for path in segments(tmp_path / "journal")} == {SEGMENT}
        assert node._journal.segment_count == 4
        async with asyncio.timeout(30):
            while node._journal.segment_count > 1:
                await commit(node)
    assert (await asyncio.to_thread(verify, tmp_path)).ok


def overwrite(path, at):
    with path.open("r+b") as file:
        file.seek(at)
        file.write(b"damage" * 8)


DAMAGE = {
    "journal": lambda data: overwrite(segments(data / "journal")[0], 8),
    "no journal": lambda data: [path.unlink() for path in segments(data / "journal")],
    "catalogue": lambda data: overwrite(data / "db/g1/catalog.db", 0),
    "no store": lambda data: [path.unlink() for path in (data / "db/g1").glob("main-*")],
    "generation": lambda data: (data / "db/CURRENT").write_text("?"),
    "diverged": lambda data: (data / "db/g1/DIVERGED").touch(),
}


@pytest.mark.sampled
@pytest.mark.parametrize("damage", DAMAGE)
async def test_a_damaged_cache_is_set_aside_and_filled_again(tmp_path, damage):
    log = []
    async with caching(tmp_path, log) as node:
        before = await fill(node, 8, size=10_000)
        async with asyncio.timeout(30):
            while node._journal.first_index == 1:
                await commit(node)
    DAMAGE[damage](tmp_path)
    (tmp_path / "other").write_text("kept")
    async with caching(tmp_path, log) as node:
        assert await everything(node) == before
        assert "filled again from JetStream" in node.notes[-1]
    assert list(tmp_path.glob("quarantine-*/**/catalog.db"))
    assert (tmp_path / "other").read_text() == "kept"


async def test_only_the_latest_damaged_cache_is_kept(tmp_path):
    log = []
    for number in range(4):
        async with caching(tmp_path, log) as node:
            await fill(node, 1)
        (tmp_path / "db/note").write_text(str(number))
        DAMAGE["generation"](tmp_path)
    assert [path.read_text() for path in tmp_path.glob("quarantine-*/note")] == ["2"]
    assert len(list(tmp_path.glob("quarantine-*"))) == 2  # one for the databases, one for the journal


async def test_a_data_directory_of_raft_is_never_taken_for_a_cache(tmp_path):
    async with opened(small(tmp_path)) as node:
        before = await fill(node)
    with pytest.raises(ConfigError, match="shoal restore"):
        await caching(tmp_path, []).__aenter__()
    async with opened(small(tmp_path)) as node:
        assert await everything(node) == before


async def test_a_cache_serves_only_its_own_mode_and_cluster(tmp_path):
    async with caching(tmp_path, []):
        pass
    with pytest.raises(ConfigError, match="--mode jetstream"):
        await Node.open(small(tmp_path))
    with pytest.raises(ConfigError, match="cache of cluster 'reef'"):
        await caching(tmp_path, [], cluster_id="lagoon").__aenter__()
    with pytest.raises(ConfigError, match="with shoald"):
        await Node.open(as_cache(tmp_path))


@pytest.mark.usefixtures("no_background_writes")
async def test_a_single_node_rescues_the_cache_of_a_lost_log_in_a_new_history(tmp_path):
    async with caching(tmp_path, []) as node:
        before, history = await fill(node), node.store("main").history
        node.fail(OSError("the log is lost"))
    assert node.failed.exception()
    (tmp_path / "CACHE").unlink()
    async with opened(small(tmp_path)) as node:
        assert await everything(node) == before
        assert node.store("main").history != history
        await fill(node)


@pytest.mark.usefixtures("no_background_writes")
async def test_after_a_failed_sync_the_node_stops_and_writes_nothing_more(tmp_path):
    files = FailingFiles(code=errno.EIO, only="sync_data")
    async with caching(tmp_path, [], files) as node:
        await fill(node)
        files.at, commits = len(files.calls) + 1, node._engine.commits
        await commit(node)
        with pytest.raises(OSError, match="Input/output"):
            await node.failed
        node.consensus.append(Kind.NO_OP)
    assert (len(files.calls), node._engine.commits) == (files.at, commits)


@pytest.mark.usefixtures("no_background_writes")
async def test_on_a_full_disk_committed_entries_are_kept_and_further_appends_are_refused(tmp_path):
    files, log = FailingFiles(), []
    async with caching(tmp_path, log, files) as node:
        files.free = 0
        await fill(node, 20, size=10_000)
        await commit(node)
        assert node._journal.last_index == len(log)
        with pytest.raises(DiskFull):
            await fill(node)


async def test_a_long_run_of_empty_entries_is_committed_while_more_are_queued(tmp_path, monkeypatch):
    monkeypatch.setattr(decider, "HELD_BYTES", 1_000)
    async with caching(tmp_path, [], commit_bytes=1_000) as node:
        queued, committed = [], threading.Event()
        apply, write = node._writer.apply, node._engine.write_ahead
        monkeypatch.setattr(node._writer, "apply", lambda batch: (queued.append(len(batch)), apply(batch)))
        node._engine.write_ahead = lambda: (write(), committed.set())
        node.consensus.take([node.consensus.append(Kind.NO_OP) for _ in range(100)])
        assert await asyncio.to_thread(committed.wait, 30)
        assert max(queued) < 20


async def test_a_leader_without_a_lease_asks_the_log_before_a_read(tmp_path):
    async with caching(tmp_path, []) as node:
        asked = []

        async def read_index(*, confirmed):
            asked.append(confirmed)
            return 0

        node.consensus.read_index = read_index
        for has_lease, expected in ((True, []), (False, [False])):
            node.consensus.has_lease = has_lease
            await node.store("main").streams.read_all(consistency="leader")
            assert asked == expected
