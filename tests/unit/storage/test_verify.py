"""Tests for verifying a running node or a data directory: the counts, and the problems that are reported."""

from __future__ import annotations

import asyncio
from contextlib import closing

import apsw
import pytest

from shoal.errors import JournalCorrupt, ShuttingDown, StorageError
from shoal.model.machine.commands import CreateSubscription, Definition
from shoal.raft.log import Configuration, Member
from shoal.storage.disk.files import RealFiles
from shoal.storage.journal.journal import open_journal
from shoal.storage.tables.verify_store import MAX_PROBLEMS
from shoal.storage.verify import Verification, verify, verify_file
from shoal.types import NO_STREAM, SubscriptionOptions
from tests.support.fixtures.nodes import commit, events, image, opened, small, submit


async def test_an_intact_directory_is_counted_and_has_no_problems(tmp_path):
    async with opened(small(tmp_path, "main", "other")) as node:
        await node.store("main").streams.append("s", NO_STREAM, events(5, tags=["a", "b"]))
        await node.store("other").streams.append("t", NO_STREAM, events(2))
        await node.store("main").snapshots.save("s", 1, {})
        definition = Definition("all", b"{}", "beginning")
        await submit(
            node.store("main"), CreateSubscription("main", "mail", definition, SubscriptionOptions(), [])
        )
        running = await node.verify()
        assert (running.ok, running.stores, running.streams, running.events) == (True, 2, 2, 7)
        assert running.subscriptions == 1
    found = await asyncio.to_thread(verify, tmp_path)
    assert found.ok
    assert (found.stores, found.streams, found.events, found.snapshots) == (2, 2, 7, 1)
    assert found.subscriptions == 1
    assert found.segments == 1
    assert found.records >= 5


async def test_a_problem_names_its_store_stream_and_version(tmp_path):
    async with opened(small(tmp_path)) as node:
        await node.store("main").streams.append("s", NO_STREAM, events(5))
        await commit(node)
    (path,) = (tmp_path / "db" / "g1").glob("main-*.db")
    connection = apsw.Connection(str(path))
    connection.execute("UPDATE event SET data = x'31' WHERE version = 3")
    connection.close()
    found = await asyncio.to_thread(verify, tmp_path)
    assert [(problem.where, problem.what) for problem in found.problems] == [
        ("store main, stream 's', version 3", "the event is not what was stored")
    ]


def segment_files(tmp_path):
    return sorted((tmp_path / "journal").glob("*.seg"))


async def killed_with_segments(tmp_path):
    """Returns a killed node's directory, with several journal segments and entries not yet committed to SQLite."""
    live, killed = tmp_path / "live", tmp_path / "killed"
    async with opened(small(live)) as node:
        store = node.store("main")
        await commit(node)
        for _ in range(60):
            await store.streams.append("s", -2, events(1, size=8_000))
        image(live, killed)
    assert len(segment_files(killed)) > 3
    return killed


@pytest.mark.sampled
@pytest.mark.parametrize("gone", ["first", "middle", "last", "all"])
async def test_verification_and_startup_agree_about_a_missing_segment(tmp_path, gone):
    killed = await killed_with_segments(tmp_path)
    files = segment_files(killed)
    for path in {"first": files[:1], "middle": files[2:3], "last": files[-1:], "all": files}[gone]:
        path.unlink()
    found = await asyncio.to_thread(verify, killed)
    refused = False
    try:
        async with opened(small(killed)):
            pass
    except (StorageError, JournalCorrupt):
        refused = True
    # Startup cannot detect the loss of the last segment: the journal looks as if that segment was never created.
    assert refused is (gone != "last")
    assert found.ok is not refused


async def test_entries_only_in_the_journal_are_counted_as_pending(tmp_path):
    killed = await killed_with_segments(tmp_path)
    found = await asyncio.to_thread(verify, killed)
    assert found.ok
    assert (found.events, found.pending) == (0, 60)
    async with opened(small(killed)):
        pass
    found = await asyncio.to_thread(verify, killed)
    assert found.ok
    assert (found.events, found.pending) == (60, 0)


async def test_a_torn_tail_is_a_note_and_a_truncated_file_is_a_problem(tmp_path):
    killed = await killed_with_segments(tmp_path)
    last = segment_files(killed)[-1]
    data = last.read_bytes()
    end = len(data.rstrip(b"\0"))
    last.write_bytes(data[: end - 40] + bytes(40) + data[end:])
    found = await asyncio.to_thread(verify, killed)
    assert found.ok
    assert "is incomplete" in found.notes[0]
    last.write_bytes(data[: end - 40])
    found = await asyncio.to_thread(verify, killed)
    assert "shorter than when it was created" in found.problems[0].what


async def test_a_verification_ends_when_the_node_closes(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.storage.tables.verify_store.SLICE_ROWS", 1)
    async with opened(small(tmp_path)) as node:
        await node.store("main").streams.append("s", NO_STREAM, events(5_000))
        verifying = asyncio.ensure_future(node.verify())
        await commit(node)
        async with asyncio.timeout(10):
            await node.close()
            with pytest.raises(ShuttingDown):
                await verifying


async def test_a_store_dropped_during_verification_is_not_reported_as_damaged(tmp_path, monkeypatch):
    async with opened(small(tmp_path)) as node:
        await node.create_store("gone")
        await node.store("gone").streams.append("s", NO_STREAM, events(1))
        loop, verified = asyncio.get_running_loop(), []

        def dropped_meanwhile(path, name, found, **options):
            if name == "gone":
                asyncio.run_coroutine_threadsafe(drop(), loop).result(10)
                assert not path.exists()
            verified.append(name)
            verify_file(path, name, found, **options)

        async def drop():
            await node.drop_store("gone")
            await commit(node)

        monkeypatch.setattr("shoal.node.node.verify_file", dropped_meanwhile)
        found = await node.verify()
        assert sorted(verified) == ["gone", "main"]
        assert (found.problems, found.stores) == ([], 1)


@pytest.mark.slow
async def test_a_verification_concurrent_with_appends_and_deletes_finds_nothing(tmp_path, monkeypatch):
    """Verification reads each batch of rows in a new SQLite snapshot. Changes between batches are not damage."""
    monkeypatch.setattr("shoal.storage.tables.verify_store.SLICE_ROWS", 7)
    monkeypatch.setattr("shoal.storage.engine.store_db.RECLAIM_ROWS", 3)
    async with opened(small(tmp_path)) as node:
        streams = node.store("main").streams
        for n in range(4):
            await streams.append(f"s{n}", NO_STREAM, events(50, tags=["a", f"b{n}"]))
        verifying = asyncio.ensure_future(node.verify())
        for n in range(40):
            await streams.append(f"s{n % 4}", -4 if n < 20 else -2, events(3, tags=["a", "c"]))
            if n == 20:
                await streams.delete("s1")
                await streams.append("gone", NO_STREAM, events(9, tags=["a"]))
                await streams.delete("gone", hard=True)
            await commit(node)
        assert (await verifying).problems == []
        assert (await node.verify()).problems == []


def test_a_file_that_is_not_a_database_is_a_problem(tmp_path):
    (tmp_path / "main-1.db").write_bytes(b"no database at all" * 500)
    found = Verification()
    verify_file(tmp_path / "main-1.db", "main", found)
    assert not found.ok


def test_problems_are_bounded():
    found = Verification()
    for number in range(2 * MAX_PROBLEMS):
        found.add("here", str(number))
    assert len(found.problems) == MAX_PROBLEMS


def test_a_store_file_that_disappears_is_reported_and_does_not_abort_verification(tmp_path, monkeypatch):
    path = tmp_path / "gone-1.db"
    monkeypatch.setattr("shoal.storage.verify.open_connection", lambda *_, **__: apsw.Connection(":memory:"))
    found = Verification()
    verify_file(path, "gone", found, running=True)
    assert len(found.problems) == 1


@pytest.mark.parametrize("witness", [True, False])
async def test_only_a_witness_may_have_a_journal_that_begins_after_its_databases_end(tmp_path, witness):
    async with opened(small(tmp_path)) as node:
        own = node.consensus.own

    def shorten_and_verify():
        options = {"segment_bytes": 65_536, "floor_bytes": 0, "may_create": False}
        with closing(open_journal(RealFiles(), tmp_path / "journal", lambda: None, **options)) as journal:
            member = Member(own.node_id, own.incarnation, voter=True, witness=witness)
            journal.reset_to(500, 7, Configuration(members=(member,)), 400)
        return verify(tmp_path)

    found = await asyncio.to_thread(shorten_and_verify)
    assert found.ok == witness
    assert any("witness" in note for note in found.notes) == witness
