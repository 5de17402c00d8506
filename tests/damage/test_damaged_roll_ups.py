"""Damage to roll-ups is reported, fails only what needs them, and never gets into a backup."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from shoal.errors import DatabaseCorrupt
from shoal.model.machine.roll_ups import RollUpsChanged
from shoal.storage.series.roll_ups import roll_up_page
from shoal.storage.tables import roll_ups_db
from shoal.storage.tables.database import open_connection
from shoal.storage.tables.verify_store import Findings, StoreVerifier
from shoal.types import ANY_VERSION
from tests.damage.worn_store import database_of
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.nodes import commit, events, opened, small
from tests.support.roll_up_rows import HOUR_US, hour, keep_roll_ups, roll_up, stored

PAGE = 4_096
COLUMNS = "stream, life, start_us, interval_us, end_us, data, digest"
THIRD = f"WHERE stream = 1 AND start_us = {3 * HOUR_US}"


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    async def fill() -> None:
        async with opened(small(directory)) as node:
            await keep_roll_ups(store := node.store("main"))
            for name in "ab":
                await roll_up(store, name, [hour(n, b"x" * (3_000 if n % 2 else 5_000)) for n in range(12)])
            # A node that still has its whole journal would repair itself.
            await node.hold(node.engine.make_durable)
            await asyncio.to_thread(lambda: node._journal.drop_through(node._journal.end_segment()))

    directory = tmp_path_factory.mktemp("rolled")
    asyncio.run(fill())
    return directory


@pytest.fixture
def data_dir(original: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(original, tmp_path / "data"))


def execute(data_dir: Path, sql: str):
    with closing(apsw.Connection(str(database_of(data_dir)))) as connection:
        return connection.execute(sql).fetchall()


def make_stale(connection: apsw.Connection) -> None:
    """Leave an intact row that is not the one that was stored last."""
    (row,) = connection.execute(f"SELECT * FROM roll_up {THIRD}")
    roll_ups_db.save(connection, 1, RollUpsChanged("a", 0, [hour(3, b"later")]))
    connection.execute(f"DELETE FROM roll_up {THIRD}; INSERT INTO roll_up VALUES (?,?,?,?,?,?,?,?)", row)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("harm", "problem"),
    [
        (
            f"UPDATE roll_up SET data = x'00' {THIRD}",
            "a roll-up of 1970-01-01 03:00 UTC is not what was stored",
        ),
        (f"UPDATE roll_up SET start_us = -5 {THIRD}", "is not what was stored"),
        (f"UPDATE roll_up SET start_us = 'text' {THIRD}", "a roll-up is not what was stored"),
        (f"UPDATE roll_up SET stream = 2 {THIRD}", "it has 11 rows of roll-ups, but 12 were stored"),
        (f"UPDATE roll_up SET life = -1 {THIRD}", "is not what was stored"),
        (f"DELETE FROM roll_up {THIRD}", "it has 11 rows of roll-ups, but 12 were stored"),
        (
            f"INSERT INTO roll_up SELECT NULL, {COLUMNS} FROM roll_up {THIRD}",
            "13 rows",
        ),
        ("DELETE FROM roll_up WHERE stream = 1", "it has 0 rows of roll-ups, but 12 were stored"),
        ("DELETE FROM rolled_up WHERE stream = 1", "it has 12 rows of roll-ups, but 0 were stored"),
        (make_stale, "its roll-ups are not those that were stored"),
    ],
)
def test_a_changed_missing_or_misplaced_row_is_found(data_dir: Path, harm, problem: str) -> None:
    found = Findings()
    with closing(apsw.Connection(str(database_of(data_dir)))) as connection:
        connection.execute(harm) if isinstance(harm, str) else harm(connection)
        StoreVerifier(connection, "main", found, slice_rows=5).verify(structure=False)
    assert any(problem in each.what and each.where == "main, stream 'a'" for each in found.problems), (
        found.problems
    )
    assert {effect.kind for _, effect in found.effects} == {"unreadable"}

    async def use() -> None:
        async with opened(small(data_dir)) as node:
            with pytest.raises(DatabaseCorrupt, match="no usable backup"):
                await back_up(node, data_dir.parent / "backup")
            if isinstance(harm, str) and "'text'" not in harm:  # a read by time never meets that row
                with pytest.raises(DatabaseCorrupt, match="roll-up"):
                    await node.store("main")._context.read_applied(roll_up_page, "a", None, None, 2**20)

    asyncio.run(use())


def test_rows_that_change_during_a_verification_are_no_damage(data_dir: Path) -> None:
    path, found = database_of(data_dir), Findings()
    with (
        closing(apsw.Connection(str(path))) as writer,
        closing(open_connection(path, cache_bytes=0)) as reader,
    ):
        for step, _ in enumerate(StoreVerifier(reader, "main", found, slice_rows=5).steps(structure=False)):
            if step < 40:
                with writer:
                    rows = [hour(step % 7, bytes(step)), hour(-step)]
                    roll_ups_db.save(writer, 1, RollUpsChanged("a", 0, rows, [hour(11 - step % 3).key]))
    assert found.problems == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    "page",
    [
        "name = 'roll_up' AND pagetype = 'leaf' ORDER BY path",
        "name = 'roll_up' AND pagetype = 'leaf' ORDER BY path DESC",
        "name = 'roll_up' AND pagetype = 'overflow'",
        "name = 'roll_up' AND pagetype = 'internal'",
        "name = 'roll_up_by_time'",
        "name = 'rolled_up'",
    ],
)
async def test_a_node_with_a_zeroed_page_keeps_working_and_says_so(data_dir: Path, page: str) -> None:
    ((number,),) = execute(data_dir, f"SELECT pageno FROM dbstat WHERE {page} LIMIT 1")
    with database_of(data_dir).open("r+b") as file:
        file.seek((number - 1) * PAGE)
        file.write(bytes(PAGE))
    async with opened(small(data_dir)) as node:
        store = node.store("main")
        with pytest.raises(DatabaseCorrupt, match="shoal salvage"):
            await stored(store)
        with pytest.raises(DatabaseCorrupt, match="shoal salvage"):  # so no cut is proposed
            await store._context.read_applied(roll_up_page, "a", None, None, 2**20)
        await store.streams.delete("a")
        await store.streams.append("b", ANY_VERSION, events(2))
        await commit(node)
        assert "is damaged" in node.info()["damage"][0]
        assert not node.failed.done()
    async with opened(small(data_dir)) as node:
        assert len(await node.store("main").streams.read("b", allow_removed=True)) == 3
        assert (await node.verify()).problems
