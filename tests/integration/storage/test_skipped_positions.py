"""The positions that an import has skipped cost no rows, and hide no events from a read by time."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import apsw

from shoal.storage.verify import verify
from shoal.store.transfer.export_file import Beginning
from shoal.types import ANY_VERSION, NewEvent
from tests.contract.removal.test_importing import event, imported
from tests.support.fixtures.nodes import commit, opened, small

SKIPPED = 10**7


def blocks(directory: Path) -> int:
    with closing(apsw.Connection(str(next(directory.glob("db/*/main-*.db"))))) as connection:
        return connection.execute("SELECT count(*) FROM clock_block").get


async def test_a_read_by_time_finds_the_events_on_both_sides_of_each_gap(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        for year in (2020, 2021, 2022):
            then = NewEvent("t", {}, occurred_at=f"{year}-06-01T00:00:00Z")
            await store.streams.append("own", ANY_VERSION, [then])
            await imported(store, Beginning(f"s{year}", SKIPPED), event(f"s{year}", SKIPPED))
            if year != 2021:
                await commit(node)
        for version, year in enumerate((2020, 2021, 2022)):
            span = {"since": f"{year}-01-01T00:00:00Z", "until": f"{year}-12-31T00:00:00Z"}
            for direction in ("forward", "backward"):
                found = await store.streams.read_all(direction=direction, **span)
                assert [(each.stream_id, each.version) for each in found] == [("own", version)]
    assert not (await asyncio.to_thread(verify, tmp_path)).problems
    assert await asyncio.to_thread(blocks, tmp_path) < 10
