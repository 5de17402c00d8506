"""Tests that rows of roll-ups reach followers, backups and JetStream, and survive power cuts."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from shoal.errors import DiskFull, ShoalError
from shoal.model.machine.commands import RollUpRow
from shoal.model.machine.roll_ups import ROWS_BYTES
from shoal.node import erasure
from shoal.node.node import Dependencies
from shoal.storage.tables import roll_ups_db
from shoal.store.reads.stream_reads import live_head
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import images
from tests.support.erasure import SECRET, erased, holders
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.cluster import in_process_cluster, voters
from tests.support.fixtures.nodes import commit, events, image, opened, small
from tests.support.roll_up_rows import HOUR_US, hour, keep_roll_ups, prepare, remove, roll_up, stored, submit
from tests.support.servers.nats import shared_nats
from tests.support.waiting import equal_to, eventually

LARGEST = bytes(range(256)) * (ROWS_BYTES // 256)


async def count_removed(store) -> None:
    """Cut the stream `a`, and add the number of removed events to the length of its one row."""
    command = await prepare(store, "a", [])
    before = b"".join(row.data for row in (await stored(store)).get("a", ()))
    command.rows.append(hour(0, before + b"x" * (command.before_version - command.first_version)))
    await submit(store, command)


async def counted(store) -> int:
    """Return how many events the row of `a` counts, after checking that exactly so many were removed."""
    count = sum(len(row.data) for row in (await stored(store)).get("a", ()))
    assert count == (await live_head(store._context, "a")).visible_from
    return count


async def test_each_backup_of_a_chain_restores_its_own_rows_and_none_has_deleted_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(roll_ups_db.DeletedRollUps, "reclaim", lambda _: None)
    monkeypatch.setattr(erasure.Erasure, "is_pending", False)
    async with opened(small(tmp_path / "live")) as node:
        await keep_roll_ups(store := node.store("main"))
        await roll_up(store, "a", [hour(1), hour(2, bytes(90_000)), hour(3)])
        await roll_up(store, "person", [hour(1, SECRET.encode())])
        await store.streams.delete("person")
        chain, contents = [await back_up(node, tmp_path / "whole")], [await stored(store)]
        await roll_up(store, "a", [hour(1, b"replaced"), hour(4)])
        await remove(store, "a", [hour(3).key])
        chain.append(await back_up(node, tmp_path / "increment", chain[0]))
        contents.append(await stored(store))
    assert SECRET.encode() not in (tmp_path / "whole").read_bytes()
    for length, content in enumerate(contents, 1):
        async with opened(await restored(chain[:length], tmp_path / str(length))) as node:
            assert await stored(node.store("main")) == content
            await roll_up(node.store("main"), "a", [hour(5)])  # refused unless the policy has its interval


@pytest.mark.slow
async def test_an_increment_does_not_grow_with_the_rows_that_it_keeps(tmp_path: Path) -> None:
    async with opened(small(tmp_path / "live")) as node:
        await keep_roll_ups(store := node.store("main"))
        await roll_up(store, "a", [hour(number, b"old" * 30) for number in range(2_000)])
        chain = [await back_up(node, tmp_path / "whole")]
        await remove(store, "a", [hour(number).key for number in (0, 1, 700, 1_999)])
        await roll_up(store, "a", [hour(900, b"late"), hour(2_000)])
        chain.append(await back_up(node, tmp_path / "increment", chain[0]))
        content = await stored(store)
    increment = (tmp_path / "increment").read_bytes()
    assert (b"late" in increment, b"oldold" in increment, len(increment) < 5_000) == (True, False, True)
    async with opened(await restored(chain, tmp_path / "restored")) as node:
        assert await stored(node.store("main")) == content


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_a_chain_restores_the_rows_after_random_changes_and_crashes(tmp_path: Path, seed: int) -> None:
    random, chain = Random(seed), []

    def some_rows() -> list[RollUpRow]:
        keys = {(random.randrange(-9, 9), random.choice((1, 1, 1, 2))) for _ in range(random.randrange(20))}
        return [
            RollUpRow(at * HOUR_US, n * HOUR_US, (at + n) * HOUR_US, random.randbytes(9)) for at, n in keys
        ]

    for night in range(5):
        async with opened(small(tmp_path / f"live{night}")) as node:
            await keep_roll_ups(store := node.store("main"))
            await roll_up(store, "a", [])
            chain.append(await back_up(node, tmp_path / f"backup{night}", chain[-1] if chain else None))
            content = await stored(store)
            for name in random.sample("abcd", 3):
                await roll_up(store, name, some_rows())
                await remove(store, name, [row.key for row in some_rows()])
                if random.random() < 0.15:
                    await store.streams.delete(name)
            await asyncio.to_thread(image, node.config.data_dir, tmp_path / f"live{night + 1}")
        async with opened(await restored(chain, tmp_path / f"restored{night}")) as node:
            assert await stored(node.store("main")) == content


@pytest.mark.slow
def test_no_power_cut_separates_a_cut_from_its_roll_up(tmp_path: Path) -> None:
    async def start() -> None:
        async with opened(small(tmp_path / "live")) as node:
            await keep_roll_ups(node.store("main"))
            await count_removed(node.store("main"))

    async def record() -> None:
        dependencies = Dependencies(clock=FakeClock(), files=disk.files, vfs=disk.vfs_name)
        async with opened(small(disk.root), dependencies) as node:
            for number in range(12):
                await count_removed(node.store("main"))
                disk.mark(str(number))
                if number % 5 == 2:
                    await node.hold(node.engine.make_durable)
                elif number % 3 == 0:
                    await commit(node)

    async def recover() -> int:
        async with opened(small(tmp_path / "image")) as node:
            assert (await node.verify()).problems == []
            return await counted(node.store("main"))

    asyncio.run(start())
    disk = PowerCutDisk(tmp_path / "live")
    asyncio.run(record())
    disk.close()
    seen = set()
    for each in images(disk.log, tmp_path / "image", 60, 1):
        seen.add(count := asyncio.run(recover()))
        assert count >= 1 + 2 * len(each.marks), each.describe()
    assert len(seen) > 5


@pytest.mark.slow
@pytest.mark.parametrize("role", ["voter", "witness"])
async def test_members_agree_after_changes_of_the_leader_and_all_erase(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    for name in ("GATHER_S", "POLL_S", "LAGGING_S"):
        monkeypatch.setattr(erasure, name, 0.05)

    async def keep_counting(node_id: str) -> None:
        while True:
            with suppress(ShoalError):  # the other member was first, or the leader has changed
                await count_removed(cluster.up[node_id].node.node.store("main"))
            await asyncio.sleep(0.005)

    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        await keep_roll_ups(store := leader.node.node.store("main"))
        await roll_up(store, "person", [hour(1, SECRET.encode())])
        await roll_up(cluster.up["n2"].node.node.store("main"), "large", [hour(1, LARGEST)])
        await cluster.start("n3")
        await leader.change("join", address=cluster.peer_address("n3"), role=role)
        await eventually(lambda: voters(leader), equal_to(3))
        await cluster.ready("n3")
        tasks = [asyncio.create_task(keep_counting(each)) for each in ("n1", "n2")]
        for node_id in ("n2", "n1", "n2", "n1"):
            await cluster.restore_leader(node_id)
            await asyncio.sleep(0.1)
        for task in tasks:
            task.cancel()
        assert all(task.cancelled() for task in (await asyncio.wait(tasks))[0])
        await cluster.stop("n2")
        await store.streams.delete("person", hard=True)
        await erased(leader.node.node)
        returned = await cluster.start("n2")
        await eventually(returned.shoald.must_reopen.is_set)  # it has received a copy of the databases
        await cluster.stop("n2")
        await cluster.start("n2")
        await cluster.ready("n2")
        await cluster.restore_leader("n1")
        await count_removed(store)
        for node_id in ("n1", "n2", "n3") if role == "voter" else ("n1", "n2"):
            node = cluster.up[node_id].node.node
            await node.store("main")._context.read_barrier(None)
            assert await counted(node.store("main")) == await counted(store) > 8
            assert (await stored(node.store("main")))["large"] == [hour(1, LARGEST)]
            assert (await node.verify()).problems == []
        await eventually(lambda: holders(tmp_path), equal_to([]))


@pytest.mark.slow
async def test_rows_move_to_jetstream_and_into_its_copies(tmp_path: Path) -> None:
    pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")
    from shoal.jetstream.restore import restore_log
    from tests.support.jetstream_copies import new_log

    async with opened(small(tmp_path / "board")) as board:
        await keep_roll_ups(board.store("main"))
        await count_removed(board.store("main"))
        backup = await back_up(board, tmp_path / "backup")
    async with new_log(shared_nats().urls, tmp_path) as log:
        await restore_log([backup], log.config("restore"), Dependencies(), lambda _: None)
        async with log.node("a") as node:
            await roll_up(node.store("main"), "large", [hour(1, LARGEST)])
            await log.copies(node).make()
            await count_removed(node.store("main"))
        async with log.node("b") as node:
            assert await counted(node.store("main")) == 3
            assert (await stored(node.store("main")))["large"] == [hour(1, LARGEST)]


@pytest.mark.slow
async def test_roll_ups_use_the_reserve_of_a_full_log_but_leave_room_for_a_copy(tmp_path: Path) -> None:
    pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")
    from tests.support.jetstream_copies import new_log
    from tests.support.servers.nats_connection import edit_stream

    async def no_room() -> bool:
        return False

    async with new_log(shared_nats().urls, tmp_path) as log, log.node("a", stream_bytes=2**21) as node:
        await keep_roll_ups(store := node.store("main"))
        small_one = await prepare(store, "a", [hour(1, bytes(30_000))])
        large_one = await prepare(store, "b", [hour(1, bytes(110_000))])
        await edit_stream(log.connection, log.connection.names.bucket_stream, max_bytes=-1)
        node.consensus.make_room = no_room
        with pytest.raises(DiskFull):
            while True:
                await store.streams.append("filler", ANY_VERSION, events(1, size=20_000))
        await submit(store, small_one)
        with pytest.raises(DiskFull):
            await submit(store, large_one)
        await log.copies(node).make()
        assert [*await stored(store)] == ["a"]
