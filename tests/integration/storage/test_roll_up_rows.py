"""Tests that rows of roll-ups are stored together with their cut, and that they belong to their stream."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from shoal.errors import DiskFull, InvalidRequest, Unavailable
from shoal.model.machine.commands import CorrectTimes, CutSkippingRollUps, CutStream, retention_command
from shoal.model.machine.feature_levels import ROLL_UPS
from shoal.model.machine.machine import StoreState, decide
from shoal.model.machine.outdated import Outdated
from shoal.model.machine.roll_ups import ROWS_BYTES
from shoal.model.time.corrections import Correction
from shoal.node import erasure
from shoal.node.node import Node
from shoal.storage.series import roll_ups
from shoal.storage.tables import roll_ups_db
from shoal.store.pipeline.state_digest import digest_of
from shoal.store.state.memory import StoreMemory
from shoal.types import ANY_VERSION, RetentionPolicy
from tests.support.erasure import SECRET, erased, holders
from tests.support.fixtures.nodes import commit, events, image, opened, small
from tests.support.roll_up_rows import (
    HOUR_MS,
    HOUR_US,
    hour,
    keep_roll_ups,
    prepare,
    read_all,
    remove,
    roll_up,
    stored,
    submit,
)
from tests.support.waiting import eventually


async def rows_in_file(node: Node) -> int:
    sql = "SELECT (SELECT count(*) FROM roll_up) + (SELECT count(*) FROM rolled_up)"
    return await node.store("main")._context.read_applied(lambda connection: connection.execute(sql).get)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_readers_see_the_same_rows_in_memory_in_sqlite_and_after_a_crash(
    tmp_path: Path, seed: int
) -> None:
    random, expected = Random(seed), {"a": {}, "b": {}}
    async with opened(small(tmp_path / "live")) as node:
        store = node.store("main")
        await keep_roll_ups(store)
        for _ in range(40):
            name, step = random.choice("ab"), random.random()
            if step < 0.6:
                rows = [
                    hour(n, random.randbytes(random.choice((9, 5_000))))
                    for n in random.sample(range(-3, 6), 3)
                ]
                await roll_up(store, name, rows)
                expected[name] |= {row.key: row for row in rows}
            elif step < 0.75 and expected[name]:
                await remove(store, name, [expected[name].popitem()[0]])
            elif step < 0.85:
                await store.streams.delete(name)
                expected[name] = {}
            else:
                await commit(node)
            wanted = {name: [rows[key] for key in sorted(rows)] for name, rows in expected.items() if rows}
            assert await stored(store) == wanted == await store._context.read_applied(read_all, {})
        state = store._context.memory.state
        await node.hold(lambda: image(tmp_path / "live", tmp_path / "crashed"))
    for name in ("live", "crashed"):
        async with opened(small(tmp_path / name)) as node:
            assert await stored(node.store("main")) == wanted
            assert node.store("main")._context.memory.state == state
            assert (await node.verify()).problems == []


async def test_changes_in_memory_do_not_undo_what_sqlite_has_committed_since(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await keep_roll_ups(store)
        await roll_up(store, "a", [hour(1, b"old")])
        pending = store._context.memory.pending_roll_ups()
        assert pending
        await roll_up(store, "a", [hour(1, b"new")])
        await commit(node)
        assert await store._context.reader.run(read_all, pending) == {"a": [hour(1, b"new")]}
        await eventually(lambda: not store._context.memory.pending_roll_ups())


@pytest.mark.parametrize("committed", [0, 2, 4])
async def test_a_read_by_time_returns_the_rows_that_overlap_it(tmp_path: Path, committed: int) -> None:
    rows = [hour(0, hours=6), hour(6, hours=6), hour(12, hours=6), hour(30, hours=6)]
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        context = store._context
        await keep_roll_ups(store)
        await roll_up(store, "a", rows[:committed])
        await commit(node)
        await roll_up(store, "a", rows[committed:])

        async def read(since, until, *, backward=False):
            span = (since and since * HOUR_US, until and until * HOUR_US)
            pending = context.memory.pending_roll_ups()
            return await context.reader.run(
                lambda c: [*roll_ups.rows(c, pending, "a", *span, backward=backward)]
            )

        assert await read(5, 13) == rows[:3]
        assert await read(6, 12) == [rows[1]]
        assert await read(18, 30) == []
        assert await read(None, 30, backward=True) == rows[2::-1]
        assert await context.read_applied(roll_ups.roll_up_page, "a", None, None, 13) == (rows[:2], True)
        assert await context.read_applied(roll_ups.roll_up_page, "a", 31 * HOUR_US, None, 1) == (
            rows[3:],
            False,
        )


@pytest.mark.parametrize("meanwhile", ["the same command", "a removal", "another interval", "no policy"])
async def test_a_command_that_was_prepared_from_other_rows_changes_nothing(
    tmp_path: Path, meanwhile: str
) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await keep_roll_ups(store)
        await roll_up(store, "a", [hour(1), hour(2)])
        command = await prepare(store, "a", [hour(1, b"merged")])
        if meanwhile == "the same command":
            await submit(store, replace(command, before_version=command.before_version - 1, rows=[]))
        elif meanwhile == "a removal":
            await remove(store, "a", [hour(1).key])
        elif meanwhile == "another interval":
            await submit(
                store, retention_command("main", RetentionPolicy("b", "a", max_count=99), 90 * 60_000)
            )
        else:
            await store.retention.remove("rolls")
        before = await stored(store), await store.streams.read("a", allow_removed=True)
        with pytest.raises(Outdated):
            await submit(store, command)
        assert (await stored(store), await store.streams.read("a", allow_removed=True)) == before


async def test_only_a_cut_that_says_so_may_bypass_the_roll_ups_of_a_policy(tmp_path: Path) -> None:
    policy = RetentionPolicy("rolls", "a*", max_count=99)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")

        async def cut(kind: type[CutStream], name: str = "a") -> None:
            command = await prepare(store, name, [])
            await submit(store, kind("main", name, command.before_version, command.removed))
            assert len(await store.streams.read(name, allow_removed=True)) == 1

        await submit(store, retention_command("main", policy, HOUR_MS))
        await submit(store, retention_command("main", policy))  # as a client of an earlier release sets it
        with pytest.raises(Outdated):
            await cut(CutStream)
        await cut(CutSkippingRollUps)
        await cut(CutStream, "b")
        await submit(store, retention_command("main", policy, 0))
        await cut(CutStream)
    async with opened(small(tmp_path)) as node:
        assert node.store("main")._context.memory.state.roll_up_ms == {}


@pytest.mark.parametrize(
    "row",
    [
        hour(1, bytes(ROWS_BYTES + 1)),
        hour(1, hours=0),
        hour(1, hours=24 * 65),
        replace(hour(1), start_us=2**63),
    ],
    ids=["too large", "empty", "too long", "too late"],
)
async def test_rows_that_could_not_be_stored_or_found_are_refused(tmp_path: Path, row) -> None:
    async with opened(small(tmp_path, segment_bytes=1 << 21)) as node:
        await keep_roll_ups(store := node.store("main"))
        with pytest.raises(InvalidRequest):
            await roll_up(store, "a", [row])
        assert len(await store.streams.read("a")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("hard", [False, True])
async def test_the_rows_of_a_deleted_stream_go_in_steps_that_a_restart_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hard: bool
) -> None:
    monkeypatch.setattr(roll_ups_db, "RECLAIM_ROWS", 10)
    async with opened(small(tmp_path / "live")) as node:
        await keep_roll_ups(store := node.store("main"))
        await roll_up(store, "a", [hour(n) for n in range(45)])
        await store.streams.delete("a", hard=hard)
        await roll_up(store, kept := "b" if hard else "a", [hour(3, b"new")])
        await commit(node)
        await node.hold(lambda: image(tmp_path / "live", tmp_path / "crashed"))
        assert 2 < await rows_in_file(node) < 45
        assert await stored(store) == {kept: [hour(3, b"new")]}
        assert (await node.verify()).problems == []
    async with opened(small(tmp_path / "crashed")) as node:
        await eventually(lambda: not node.engine.stores["main"].deleted_roll_ups)
        assert await rows_in_file(node) == 2
        assert await stored(node.store("main")) == {kept: [hour(3, b"new")]}


@pytest.mark.slow
@pytest.mark.parametrize("before", ["nothing", "soft delete", "removal", "drop"])
async def test_a_hard_delete_erases_the_rows_from_every_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    for name in ("GATHER_S", "POLL_S", "RETRY_S"):
        monkeypatch.setattr(erasure, name, 0.01)
    monkeypatch.setattr(roll_ups_db, "RECLAIM_ROWS", 3)
    async with opened(small(tmp_path)) as node:
        await node.create_store("other")
        await keep_roll_ups(store := node.store("other"))
        for number in range(20):
            size = (1, 30, 90, 400)[number % 4]
            await roll_up(store, "person", [hour(n, SECRET.encode() * size) for n in (number, number + 1)])
            await roll_up(store, "kept", [hour(number, bytes(15 * size))])
        await node.hold(node.engine.make_durable)
        kept = {"kept": (await stored(store))["kept"]}
        assert {Path(each).parts[0] for each in holders(tmp_path)} >= {"db", "journal"}
        if before == "soft delete":
            await store.streams.delete("person")
        elif before == "removal":
            await remove(store, "person", [hour(n).key for n in range(21)])
        await (node.drop_store("other") if before == "drop" else store.streams.delete("person", hard=True))
        await erased(node)
        assert holders(tmp_path) == []
        assert before == "drop" or await stored(store) == kept
        assert (await node.verify()).problems == []


async def test_rows_are_stored_and_removed_on_a_full_disk(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await keep_roll_ups(store := node.store("main"))
        command = await prepare(store, "a", [hour(1), hour(2)])
        node.sequencer.disk_full = DiskFull("the disk is full")
        with pytest.raises(DiskFull):
            await prepare(store, "a", [])
        await submit(store, command)
        await remove(store, "a", [hour(1).key])
        assert await stored(store) == {"a": [hour(2)]}


async def test_rows_have_no_size_in_their_stream_and_stay_when_times_are_corrected(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await keep_roll_ups(store := node.store("main"))
        await roll_up(store, "a", rows := [hour(1, bytes(50_000))])
        await submit(store, CorrectTimes("main", Correction("late", 1, 2, HOUR_US)))
        assert await stored(store) == {"a": rows}
        await store.streams.append("a", ANY_VERSION, events(5))
        assert (await store.retention.set("a", max_bytes=10_000, force=True)).events == 0


@pytest.mark.parametrize("state", [{"roll_up_ms": {"a": 1}}, {"roll_up_removals": 1}])
def test_the_digest_of_the_state_covers_roll_ups(state: dict) -> None:
    assert digest_of({"a": StoreMemory(StoreState(**state))}) != digest_of({"a": StoreMemory(StoreState())})


def test_roll_ups_are_refused_at_a_level_that_has_no_table_for_them() -> None:
    command = retention_command("main", RetentionPolicy("a", "a", max_count=1), HOUR_MS)
    with pytest.raises(Unavailable, match="needs feature level 4"):
        decide(StoreState(), None, command, 0, 0, level=ROLL_UPS - 1)


async def test_a_hard_delete_hides_the_rows_before_anything_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure.Erasure, "is_pending", False)  # closing would wait for the rows to go
    async with opened(small(tmp_path)) as node:
        await keep_roll_ups(store := node.store("main"))
        await roll_up(store, "a", [hour(1)])
        node.engine.stores["main"].damaged = True  # so that no rows are removed
        await store.streams.delete("a", hard=True)
        await commit(node)
        assert (await stored(store), await rows_in_file(node)) == ({}, 2)
