"""Salvages of a store with roll-ups. Each reading has an hour of its own, which shows where it is counted.

Roll-ups are kept or reported, no event counts twice, and those of a deleted stream stay away.
"""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from shoal.config import Config
from shoal.model.machine.commands import RollUpAndCut, RollUpRow
from shoal.model.series.roll_ups import Reader, RollUp, intervals
from shoal.model.series.roll_ups_merge import merge
from shoal.node.node import Node
from shoal.storage.queries import queries
from shoal.store.reads.stream_reads import live_head
from shoal.types import ANY_VERSION, MAX_VERSION, NewEvent
from tests.damage.test_salvage_cases import age, change, file_of, main_of, put_root, salvaged
from tests.damage.test_salvage_of_removals import hide_in_log, wipe
from tests.support.damage.contents import events_of
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.nodes import commit, image, opened, small
from tests.support.roll_up_rows import HOUR_MS, HOUR_US, keep_roll_ups, remove, stored, submit
from tests.support.simulation.seeds import FIRST_SEED, in_soak

pytestmark = pytest.mark.slow

FIRST_HOUR = 480_000
TREES = ("roll_up", "roll_up_by_time", "rolled_up", "stream", "deletion", "meta", "event", "event_by_stream")


async def append(node: Node, stream_id: str, hours: range) -> None:
    events = [NewEvent("e", {"n": Random(n).random()}, occurred_at=(FIRST_HOUR + n) * HOUR_US) for n in hours]
    await node.store("main").streams.append(stream_id, ANY_VERSION, events)


async def roll_up(node: Node, stream_id: str, before: int) -> None:
    store = node.store("main")
    context = store._context
    first, removals = (
        (await live_head(context, stream_id)).visible_from,
        context.memory.state.roll_up_removals,
    )
    events = [
        (
            stream_id,
            each.version,
            each.position,
            b"",
            "e",
            0,
            each.data_raw,
            None,
            None,
            None,
            None,
            0,
            each.clock_us,
        )
        for each in await store.streams.read(stream_id, count=MAX_VERSION)
        if each.version < before
    ]
    old = [RollUp(*each.key, each.end_us, each.data) for each in (await stored(store)).get(stream_id, ())]
    rows = [RollUpRow(*each) for each in merge(old, events, HOUR_US).rows]
    found = await context.read_applied(queries.removable, stream_id, first, before - 1)
    await submit(
        store, RollUpAndCut("main", stream_id, before, found.removed, first, removals, HOUR_MS, rows)
    )


class Counted(NamedTuple):
    """The streams and hours that the roll-ups and the events have, and the intervals of the policies."""

    rolled_up: Counter[tuple[str, int]]
    events: Counter[tuple[str, int]]
    roll_up_ms: dict[str, int]

    @property
    def all(self) -> Counter[tuple[str, int]]:
        return self.rolled_up + self.events


async def counted(config: Config) -> Counted:
    async with opened(config) as node:
        store = node.store("main")
        rows = [
            (name, RollUp(*e.key, e.end_us, e.data))
            for name, each in (await stored(store)).items()
            for e in each
        ]
        return Counted(
            Counter(
                (name, us // HOUR_US - FIRST_HOUR)
                for name, row in rows
                for us in intervals(row)
                if us not in Reader(row).lost()
            ),
            Counter(
                (each.stream_id, each.clock_us // HOUR_US - FIRST_HOUR)
                for each in (await events_of(store)).values()
                if not each.lost and not each.stream_id.startswith("$")
            ),
            dict(store._context.memory.state.roll_up_ms),
        )


class Past(NamedTuple):
    """A stopped node, an older backup and copy of its file, and what it holds."""

    config: Config
    backup: Any
    older: bytes
    truth: Counted


@pytest.fixture
async def past(tmp_path: Path) -> Past:
    config = small(tmp_path / "old")
    async with opened(config) as node:
        store = node.store("main")
        await keep_roll_ups(store)
        for stream_id in ("a", "b", "soft", "hard", "reborn"):
            await append(node, stream_id, range(200))
            await roll_up(node, stream_id, 100)
        backup = await back_up(node, tmp_path / "backup")
    older = file_of(config).read_bytes()
    async with opened(config) as node:
        store = node.store("main")
        for stream_id in ("soft", "hard", "reborn"):
            await store.streams.delete(stream_id, hard=stream_id == "hard")
        await append(node, "reborn", range(300, 330))
        await roll_up(node, "reborn", 210)
        await roll_up(node, "a", 150)
        await age(node)
    return Past(config, backup, older, await counted(config))


def said(report: Any) -> str:
    return " ".join([*main_of(report).dropped, *main_of(report).unknown])


async def go_on(past: Past, tmp_path: Path) -> tuple[Config, Counted]:
    """Remove and make more roll-ups. Return a copy that has them only in its journal, and what it should hold."""
    async with opened(past.config) as node:
        await remove(node.store("main"), "b", [(FIRST_HOUR * HOUR_US, HOUR_US)])
        await commit(node)
        await append(node, "a", range(200, 210))
        await commit(node)
        await roll_up(node, "a", 205)
        await remove(node.store("main"), "reborn", [])
        await roll_up(node, "b", 120)
        killed = small(await asyncio.to_thread(image, past.config.data_dir, tmp_path / "killed"))
    return killed, await counted(past.config)


async def test_roll_ups_and_their_policy_come_from_the_file_and_the_journal(
    past: Past, tmp_path: Path
) -> None:
    killed, truth = await go_on(past, tmp_path)
    report, new = await salvaged(killed)
    assert (await counted(new), report.complete) == (truth, True)
    assert (main_of(report).kept["streams with roll-ups"], truth.roll_up_ms) == (3, {"rolls": HOUR_MS})


async def test_the_replay_rolls_up_although_the_policy_and_the_counter_are_lost(
    past: Past, tmp_path: Path
) -> None:
    killed, truth = await go_on(past, tmp_path)
    put_root(killed, "meta")
    report, new = await salvaged(killed)
    assert (await counted(new))[:2] == truth[:2]
    assert "Retention policies" in said(report)


@pytest.mark.parametrize("tree", ["roll_up_by_time", "rolled_up", "stream", "deletion"])
async def test_damage_to_another_table_costs_no_roll_up(past: Past, tree: str) -> None:
    wipe(past.config, tree)
    report, new = await salvaged(past.config)
    assert (await counted(new)).rolled_up == past.truth.rolled_up
    assert "roll-ups" not in said(report)


async def test_lost_rows_are_reported_and_an_older_backup_supplies_what_it_has(past: Past) -> None:
    wipe(past.config, "roll_up")
    report, new = await salvaged(past.config)
    assert "have gaps: a, b, reborn." in said(report)
    report, new = await salvaged(past.config, past.backup, name="with-backup")
    assert "have gaps: a, reborn." in said(report)
    assert {*(await counted(new)).rolled_up} == {(name, hour) for name in "ab" for hour in range(100)}


async def test_a_current_backup_supplies_all_rows(past: Past, tmp_path: Path) -> None:
    async with opened(past.config) as node:
        backup = await back_up(node, tmp_path / "increment", past.backup)
    wipe(past.config, "roll*")
    report, new = await salvaged(past.config, past.backup, backup)
    assert (await counted(new), said(report), report.complete) == (past.truth, "", True)


async def test_an_increment_without_its_base_supplies_only_its_own_rows(past: Past, tmp_path: Path) -> None:
    async with opened(past.config) as node:
        backup = await back_up(node, tmp_path / "increment", past.backup)
    wipe(past.config, "roll_up")
    report, new = await salvaged(past.config, backup)
    assert "have gaps: a, b." in said(report)
    assert {name for name, _ in (await counted(new)).rolled_up} == {"a", "reborn"}


async def test_a_chain_does_not_bring_back_a_row_that_an_increment_removed(
    past: Past, tmp_path: Path
) -> None:
    _, truth = await go_on(past, tmp_path)
    async with opened(past.config) as node:
        backup = await back_up(node, tmp_path / "increment", past.backup)
    wipe(past.config, "roll*")
    report, new = await salvaged(past.config, past.backup, backup)
    assert (await counted(new), report.complete) == (truth, True)


async def test_a_chain_of_backups_continues_after_a_salvage(past: Past, tmp_path: Path) -> None:
    _, new = await salvaged(past.config)
    async with opened(new) as node:
        backup = await back_up(node, tmp_path / "increment", past.backup)
    assert await counted(await restored([past.backup, backup], tmp_path / "restored")) == past.truth


async def test_a_backup_and_the_journal_after_it_supply_all_rows(past: Past, tmp_path: Path) -> None:
    async with opened(past.config) as node:
        backup = await back_up(node, tmp_path / "later")
    _, truth = await go_on(past, tmp_path)
    wipe(past.config, "roll_up")
    report, new = await salvaged(past.config, backup)
    assert (await counted(new), report.complete) == (truth, True)


async def test_the_journal_supplies_its_rows_and_a_backup_no_removed_one(past: Past, tmp_path: Path) -> None:
    _, truth = await go_on(past, tmp_path)
    wipe(past.config, "roll_up")
    report, new = await salvaged(past.config, past.backup)
    now = await counted(new)
    assert [{hour for name, hour in each.rolled_up if name == "b"} for each in (now, truth)] == [
        {*range(24, 120)}
    ] * 2
    assert "have gaps: a, reborn." in said(report)


async def test_a_row_whose_events_are_back_is_left_out(past: Past, tmp_path: Path) -> None:
    tables = {
        table: change(past.config, f"SELECT * FROM {table} WHERE stream = 1")
        for table in ("roll_up", "rolled_up")
    }
    file_of(past.config).write_bytes(past.older)
    for table, rows in tables.items():
        values = ", ".join(
            f"({', '.join(f'x{e.hex()!r}' if isinstance(e, bytes) else str(e) for e in row)})" for row in rows
        )
        change(past.config, f"DELETE FROM {table} WHERE stream = 1; INSERT INTO {table} VALUES {values}")
    report, new = await salvaged(past.config)
    assert "back in the stream: a." in said(report)
    assert max((await counted(new)).all.values()) == 1


async def test_a_cut_behind_a_damaged_frame_reports_its_lost_roll_ups(past: Past, tmp_path: Path) -> None:
    killed = small(image(past.config.data_dir, tmp_path / "killed"))
    async with opened(past.config) as node:
        await roll_up(node, "b", 120)
        await node.store("main").streams.delete("a")
    hide_in_log(file_of(killed), file_of(past.config))
    shutil.rmtree(killed.data_dir / "journal")
    report, new = await salvaged(killed)
    assert "missing from its charts: b." in said(report)
    assert {name for name, _ in (await counted(new)).rolled_up} == {"b", "reborn"}


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(300, otherwise=4)))
async def test_damage_costs_only_listed_roll_ups_and_no_event_counts_twice(past: Past, seed: int) -> None:
    chance, content = Random(seed), bytearray(file_of(past.config).read_bytes())
    pages = {tree: change(past.config, f"SELECT pageno FROM dbstat WHERE name = '{tree}'") for tree in TREES}
    stale = chance.random() < 0.5
    for tree in chance.sample(TREES, chance.randint(1, 3)):
        at = (chance.choice(pages[tree])[0] - 1) * 4096
        content[at : at + 4096] = past.older[at : at + 4096 if stale else 0].ljust(4096, b"\0")
        stale = False
    file_of(past.config).write_bytes(content)
    report, new = await salvaged(past.config, *[past.backup][: seed % 2])
    now = await counted(new)
    assert max(now.all.values(), default=1) == 1
    assert now.rolled_up <= past.truth.rolled_up
    assert (
        now.rolled_up == past.truth.rolled_up
        or "roll-ups" in said(report)
        or "count as deleted" in said(report)
    )
    assert now.roll_up_ms == past.truth.roll_up_ms or "policies" in said(report)
