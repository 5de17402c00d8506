"""Tests for the database copies that nodes store in NATS, which act as snapshots of the log.

A copy lets the log be truncated, and a failed copy does not keep a new node from starting.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
from collections.abc import AsyncIterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import apsw
import pytest

from tests.support.servers.nats import nats_servers, shared_nats
from tests.support.waiting import eventually

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

from shoal.errors import DatabaseCorrupt, DiskFull, NoLeader, TransferRefused, Unavailable
from shoal.jetstream import copies as copies_module
from shoal.jetstream.copies import Copies, Copy, is_due, is_obsolete, recorded_copies
from shoal.jetstream.download import prepare
from shoal.jetstream.streams import stream_state
from shoal.node.node import Dependencies, Node
from shoal.storage.transfer.file_copy import FileCopy
from shoal.storage.verify import verify
from shoal.types import ANY_VERSION
from tests.support.fixtures.backups import fill
from tests.support.fixtures.nodes import FailingFiles, events, everything
from tests.support.jetstream_copies import Log, new_log

MIB = 1024 * 1024


class Killed(BaseException):
    """Simulates a crash during a database copy, so that no cleanup happens in NATS."""


@pytest.fixture
async def log(tmp_path: Path) -> AsyncIterator[Log]:
    async with new_log(shared_nats().urls, tmp_path) as made:
        yield made


async def append(node: Node, count: int = 3) -> None:
    await node.store("main").streams.append("more", ANY_VERSION, events(count))


async def two_copies(log: Log, node: Node) -> tuple[Copy, Copy]:
    await append(node)
    previous = await log.copies(node).make()
    await append(node)
    return previous, await log.copies(node).make()


async def install(log: Log, name: str, dependencies: Dependencies | None = None) -> None:
    await prepare(
        log.config(name), dependencies or Dependencies(), log.connection, await stream_state(log.connection)
    )


async def assert_starts_like(log: Log, name: str, leader: Node) -> None:
    async with log.node(name, leads=False) as node:
        await node.sequencer.wait_applied(leader.consensus.commit_index, 20_000)
        await eventually(lambda: node.stores.keys() == leader.stores.keys())
        await node.hold()
        await leader.hold()
        assert await everything(node) == await everything(leader)
        assert node.store("main").history == leader.store("main").history
    found = await asyncio.to_thread(verify, log.directory / name)
    assert found.ok, found.problems


async def lose_chunks(log: Log, copy: Copy) -> str:
    names = log.connection.names
    subject = f"{names.objects}.C.{copy.files[0].nuid}"
    await log.connection.api(f"STREAM.PURGE.{names.bucket_stream}", {"filter": subject})
    return subject


@pytest.mark.slow
async def test_a_new_node_and_a_node_that_was_purged_under_start_from_the_latest_copy(log: Log) -> None:
    async with log.node("a") as leader:
        await fill(leader)
        await assert_starts_like(log, "stopped", leader)
        await leader.drop_store("second")
        await leader.create_store("third")
        await log.copies(leader).make()
        assert (await stream_state(log.connection)).first_seq == 1
        previous, latest = await two_copies(log, leader)
        await append(leader)

        assert (await stream_state(log.connection)).first_seq == previous.index
        assert await log.folders() == {previous.folder, latest.folder}
        assert not (log.directory / "a" / "copy").exists()
        for name in ("new", "stopped"):
            await assert_starts_like(log, name, leader)
            assert sorted(path.name for path in (log.directory / name / "db").iterdir()) == ["CURRENT", "g2"]


async def test_a_copy_is_a_standard_object(log: Log) -> None:
    async with log.node("a") as leader:
        file = (await log.copies(leader).make()).files[0]
    bucket = await log.connection.client.jetstream().object_store(log.connection.names.bucket)
    data = (await bucket.get(file.name)).data
    assert data.startswith(b"SQLite format 3")
    assert hashlib.sha256(data).digest() == file.digest


async def test_a_purge_beyond_the_end_is_refused_and_one_below_entry_1_removes_nothing(log: Log) -> None:
    async with log.node("a") as leader:
        with pytest.raises(Unavailable, match="has not read"):
            await log.copies(leader).purge_below(leader.consensus.commit_index + 100)
        for index in (0, 1):
            await log.copies(leader).purge_below(index)
        assert (await stream_state(log.connection)).first_seq == 1


@pytest.mark.slow
@pytest.mark.parametrize("stride", [7, pytest.param(1, marks=pytest.mark.soak)])
async def test_a_node_can_start_whichever_request_of_a_copy_was_the_last(
    log: Log, stride: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    request, left = log.connection.client.request, 0

    async def request_until_killed(*arguments: Any, **options: Any) -> Any:
        nonlocal left
        if (left := left - 1) < 0:
            raise Killed
        return await request(*arguments, **options)

    async with log.node("a") as leader:
        await two_copies(log, leader)
        for allowed in count(1, stride):
            left, recorded = allowed, await recorded_copies(log.connection)
            await append(leader)
            with monkeypatch.context() as patch:
                patch.setattr(log.connection.client, "request", request_until_killed)
                try:
                    latest = await log.copies(leader).make()
                    break
                except Killed:
                    pass
            await install(log, f"new-{allowed}")
            assert (log.directory / f"new-{allowed}" / "db" / "g2" / "catalog.db").exists()
            if await recorded_copies(log.connection) != recorded:
                # Finish the cleanup. Otherwise each attempt would need more requests than the one before.
                await log.copies(leader).make()
        assert allowed > 10
        assert await log.folders() == {latest.folder, (await recorded_copies(log.connection))[1].folder}
        await assert_starts_like(log, "last", leader)


@pytest.mark.slow
async def test_a_former_leader_that_continues_its_copy_harms_none_of_its_successors(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    written, resumed, write = asyncio.Event(), asyncio.Event(), Copies._write

    async def write_and_pause(*arguments: Any) -> None:
        await write(*arguments)
        written.set()
        await resumed.wait()

    async with log.node("a") as former, log.node("b", leads=False) as successor:
        await two_copies(log, former)
        with monkeypatch.context() as patch:
            patch.setattr(Copies, "_write", write_and_pause)
            late = asyncio.ensure_future(log.copies(former).make())
            await written.wait()
        await former.consensus.resign(20, "b")
        await eventually(lambda: successor.leads)

        async def record_after_the_former_leader(payload: bytes) -> None:
            resumed.set()
            with pytest.raises(NoLeader):
                await late
            await successor.consensus.record_copy(payload)

        made = await Copies(successor, log.connection, record_after_the_former_leader).make()
        assert made.folder in await log.folders()
        await assert_starts_like(log, "new", successor)
        latest = await log.copies(successor).make()
        assert await log.folders() == {made.folder, latest.folder}


async def test_a_copy_that_reads_back_wrong_is_not_recorded(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = log.connection.client.request

    async def flip(subject: str, data: bytes, *arguments: Any, **options: Any) -> Any:
        return await request(subject, data[::-1] if ".C." in subject else data, *arguments, **options)

    async with log.node("a") as leader:
        first = await log.copies(leader).make()
        monkeypatch.setattr(log.connection.client, "request", flip)
        with pytest.raises(TransferRefused, match="does not match its digest"):
            await log.copies(leader).make()
        assert await recorded_copies(log.connection) == [first]
        assert (await stream_state(log.connection)).first_seq == 1


async def test_only_a_repeated_failure_delays_the_next_copy_by_its_duration(log, monkeypatch):
    now_s, attempts_s = 0, []

    async def time_out():
        nonlocal now_s
        attempts_s.append(now_s)
        now_s += 15
        raise Unavailable("NATS did not acknowledge a message")

    async with log.node("a", copy_after_bytes=1) as leader:
        await append(leader)
        copies = log.copies(leader)
        monkeypatch.setattr(copies, "make", time_out)
        monkeypatch.setattr(copies, "_now_s", lambda: now_s)
        while now_s < 100:
            await copies._try_to_poll(needs_room=False)
            now_s += 5
    assert attempts_s == [0, 20, 95]


async def test_a_damaged_cache_is_reported_and_never_replaces_the_log(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    def damage(path: Path) -> None:
        with closing(apsw.Connection(str(path))) as connection:
            connection.execute("UPDATE event SET data = x'30' WHERE position = 2")

    async with log.node("a", copy_after_bytes=1) as leader:
        await append(leader)
        await leader.hold(lambda: damage(leader.engine.path_of("main")))
        with pytest.raises(DatabaseCorrupt, match="empty data directory"):
            await log.copies(leader).make()
        monkeypatch.setattr(copies_module, "POLL_S", 0)
        copies = log.copies(leader)
        running = asyncio.ensure_future(copies.run())
        await eventually(lambda: copies.findings)
        running.cancel()
        await asyncio.wait({running})
        assert "the log keeps growing" in copies.findings[0].what
        assert await recorded_copies(log.connection) == []


@pytest.mark.slow
async def test_a_damaged_copy_is_skipped_and_a_deleted_one_is_replaced(log: Log) -> None:
    async with log.node("a") as leader:
        previous, latest = await two_copies(log, leader)
        await log.connection.client.request(await lose_chunks(log, latest), bytes(latest.files[0].size))
        await assert_starts_like(log, "new", leader)

        for copy in (previous, latest):
            await lose_chunks(log, copy)
        with pytest.raises(Unavailable, match=r"needs a copy .* is missing"):
            await install(log, "later")
        await log.copies(leader).poll()
        await assert_starts_like(log, "later", leader)


@pytest.mark.slow
async def test_a_full_disk_is_explained_and_the_next_start_succeeds(log: Log) -> None:
    files = FailingFiles()
    async with log.node("a", dependencies=Dependencies(files=files)) as leader:
        await two_copies(log, leader)
        files.free = 1_000
        with pytest.raises(DiskFull, match="temporary copy"):
            await log.copies(leader).make()
        assert not leader.engine.pinned
        files.free = None
        counting = FailingFiles(only="write")
        await install(log, "counted", Dependencies(files=counting))
        for at in range(1, len(counting.calls) + 1):
            with pytest.raises((DiskFull, OSError)):
                await install(log, f"full-{at}", Dependencies(files=FailingFiles(at, errno.ENOSPC, "write")))
            await install(log, f"full-{at}")
            assert (log.directory / f"full-{at}" / "db" / "CURRENT").read_text() == "g2"


async def test_appends_during_a_copy_are_not_part_of_it(log: Log) -> None:
    async with log.node("a") as leader:
        await append(leader)
        files = FileCopy(leader.engine)
        await leader.hold(files.pin)
        await append(leader)
        await leader.hold()
        await asyncio.to_thread(files.write, log.directory, lambda: 100 * MIB)
    with closing(apsw.Connection(str(next(log.directory.glob("main-*.db"))))) as connection:
        assert connection.execute("SELECT count(*) FROM event").get == 3


@pytest.mark.slow
async def test_the_leader_copies_when_the_log_has_grown_and_not_again(log: Log) -> None:
    async with log.node("a", copy_after_bytes=50_000) as leader:
        copies = log.copies(leader)
        await copies.poll()
        assert await recorded_copies(log.connection) == []
        await append(leader, 2_000)
        for _ in range(3):
            await copies.poll()
            assert len(await recorded_copies(log.connection)) == 1


def test_large_databases_are_copied_less_often_and_idle_ones_sooner() -> None:
    assert is_due(64 * MIB, 0, 64 * MIB, idle=False)
    assert not is_due(64 * MIB, 1024 * MIB, 64 * MIB, idle=False)
    assert is_due(8 * MIB, 1024 * MIB, 64 * MIB, idle=True)
    assert not is_due(0, 0, 1, idle=True)


def test_newer_and_foreign_objects_are_never_obsolete() -> None:
    folders = ["7-0123456789abcdef", "8-0123456789abcdef", "7-notes", ""]
    assert [is_obsolete(folder, (), 7) for folder in folders] == [True, False, False, False]


@pytest.mark.slow
async def test_a_full_bucket_and_small_messages(tmp_path: Path) -> None:
    with nats_servers(tmp_path / "nats", settings="max_payload: 4096") as servers:
        async with new_log(servers.urls, tmp_path) as log, log.node("a") as leader:
            _, latest = await two_copies(log, leader)
            await assert_starts_like(log, "new", leader)
            stream = log.connection.names.bucket_stream
            settings = (await log.connection.api(f"STREAM.INFO.{stream}"))["config"]
            await log.copies(leader)._keep_only([latest], below=0)
            await log.connection.api(
                f"STREAM.UPDATE.{stream}", settings | {"max_bytes": latest.size * 3 // 2}
            )
            with pytest.raises(DiskFull, match="give JetStream more storage"):
                await log.copies(leader).make()
            await assert_starts_like(log, "later", leader)
