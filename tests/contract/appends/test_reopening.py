"""Tests that acknowledged writes survive reopening a store.

Only an embedded store is tested, because the server opens its stores with the same code.
"""

from __future__ import annotations

import asyncio
import shutil

import pytest

import shoal
from shoal.errors import DataDirLocked, InvalidRequest, ShuttingDown, StreamTombstoned, WrongExpectedVersion
from shoal.model.machine.commands import DeleteSnapshots
from shoal.node import erasure
from shoal.types import ANY_VERSION, NO_STREAM, NewEvent


@pytest.mark.slow
async def test_events_deletions_and_snapshots_survive_reopening(tmp_path):
    async with shoal.open(data_dir=tmp_path) as store:
        await store.streams.append(
            "s", NO_STREAM, [NewEvent("e", n, {"m": n}, ["t"], f"id-{n}") for n in range(5)]
        )
        await store.streams.append("soft", NO_STREAM, [NewEvent("e", 1)] * 2)
        await store.streams.append("hard", NO_STREAM, [NewEvent("e", 1)])
        await store.streams.delete("soft")
        await store.streams.delete("hard", hard=True)
        await store.snapshots.save("s", 3, {"n": 3})
        before = await store.streams.read_all()
    async with shoal.open(data_dir=tmp_path) as store:
        assert await store.streams.read_all() == before
        assert await store.streams.get_version("s") == 4
        assert await store.streams.list_streams() == ["s"]
        assert (await store.snapshots.load("s")).data == {"n": 3}
        assert (
            await store.streams.append("s", NO_STREAM, [NewEvent("e", 0, {"m": 0}, ["t"], "id-0")])
        ).duplicate
        with pytest.raises(WrongExpectedVersion):
            await store.streams.append("s", NO_STREAM, [NewEvent("e", 9)])
        with pytest.raises(StreamTombstoned):
            await store.streams.append("hard", ANY_VERSION, [NewEvent("e", 9)])
        again = await store.streams.append("soft", NO_STREAM, [NewEvent("e", 9)])
        assert (again, again.position) == (2, 9)


async def test_timestamps_do_not_decrease_after_reopening(tmp_path):
    times = []
    for _ in range(3):
        async with shoal.open(data_dir=tmp_path) as store:
            await store.streams.append("s", ANY_VERSION, [NewEvent("e", 1)])
            times = [event.epoch_us for event in await store.streams.read("s")]
    assert times == sorted(times)
    assert len(times) == 3


async def test_stores_with_different_names_are_independent(tmp_path):
    async with shoal.open("one", data_dir=tmp_path) as store:
        assert store.name == "one"
        await store.streams.append("s", NO_STREAM, [NewEvent("e", 1)])
    async with shoal.open("two", data_dir=tmp_path) as store:
        assert await store.streams.list_streams() == []
    async with shoal.open("one", data_dir=tmp_path) as store:
        assert await store.streams.list_streams() == ["s"]


async def test_a_data_directory_cannot_be_opened_twice(tmp_path):
    async with shoal.open(data_dir=tmp_path):
        with pytest.raises(DataDirLocked):
            async with shoal.open(data_dir=tmp_path):
                pass
    async with shoal.open(data_dir=tmp_path):
        pass


async def test_a_closed_store_raises_shutting_down(tmp_path):
    async with shoal.open(data_dir=tmp_path) as store:
        pass
    with pytest.raises(ShuttingDown):
        await store.streams.append("s", NO_STREAM, [NewEvent("e", 1)])


@pytest.mark.slow
async def test_no_argument_puts_an_unreadable_entry_into_the_journal(tmp_path, monkeypatch):
    # An erasure would drop the entries that the copy must replay.
    monkeypatch.setattr(erasure, "GATHER_S", 1_000)
    async with shoal.open(data_dir=tmp_path / "running") as store:
        for name in ("soft", "hard", "kept"):
            await store.streams.append(name, NO_STREAM, [NewEvent("e", 1)])
        await store.streams.delete("soft", hard=None)
        await store.streams.delete("hard", hard=1)
        with pytest.raises(InvalidRequest, match="hard must be True or False"):
            await store.streams.delete("kept", hard="false")
        with pytest.raises(InvalidRequest, match="wrong type"):
            await store._context.submit(DeleteSnapshots("main", "kept", "1"), "kept", 0)
        await asyncio.to_thread(shutil.copytree, tmp_path / "running", tmp_path / "crashed")
    async with shoal.open(data_dir=tmp_path / "crashed") as store:
        assert await store.streams.list_streams() == ["kept"]
        assert await store.streams.append("soft", NO_STREAM, [NewEvent("e", 2)]) == 1
        with pytest.raises(StreamTombstoned):
            await store.streams.read("hard")


@pytest.mark.parametrize("flag", ["force", "dry_run", "require_snapshot"])
async def test_a_text_is_not_taken_for_a_flag_of_scavenge(tmp_path, flag):
    async with shoal.open(data_dir=tmp_path) as store:
        await store.streams.append("s", NO_STREAM, [NewEvent("e", 1)] * 2)
        with pytest.raises(InvalidRequest, match=f"{flag} must be True or False"):
            await store.streams.scavenge("s", keep_versions=1, **{flag: "false"})
