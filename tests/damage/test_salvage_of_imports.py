"""Salvages of a store whose imports have skipped versions and positions."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from io import BytesIO
from pathlib import Path

import pytest

from shoal.config import Config
from shoal.errors import BeginningRemoved, EventsLost
from shoal.store.transfer.batches import batches_of
from shoal.store.transfer.export_file import Reader
from shoal.store.transfer.importing import Import
from shoal.types import ANY_VERSION, Event, NewEvent
from tests.damage.test_salvage_cases import age, change, events_in, file_of, main_of, salvaged
from tests.support.damage.contents import events_of
from tests.support.fixtures.nodes import commit, image, opened, segments, small
from tests.support.imported_shop import BEGINNINGS, STREAMS, Account, Shop, answers, command, exported_shop
from tests.support.ledger import booked
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow

AROUND_SKIPS = (
    "DELETE FROM event AS e WHERE version > (SELECT visible_from FROM stream WHERE id = e.stream) AND position > 1 "
    "AND (position - 1 NOT IN (SELECT position FROM event) OR position + 1 NOT IN (SELECT position FROM event))"
)
"""Removes the events on both sides of each skip, from their table and its indexes."""
DAMAGE = [
    "stream",
    "deletion",
    "meta",
    "event",
    "event*",
    "skips",
    "meta skips",
    "stream deletion",
    "stream event*",
]
Events = dict[int, Event]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Shop:
    return exported_shop(tmp_path_factory.mktemp("shop"))


async def imported(shop: Shop, directory: Path, journal: str, later: int = 0) -> tuple[Config, Events]:
    """Return a node that was killed after an import of the shop and some `later` appends, and all its events.

    The journal has the `whole` import, or `nothing` of it, or the `end` that the database lacks.
    """
    config = small(directory / "old")
    reader = Reader(BytesIO(await asyncio.to_thread(shop.file.read_bytes)))
    batches = [*batches_of(reader, 10)]
    forgotten = {"whole": 0, "end": len(batches) // 2, "nothing": len(batches)}[journal]
    async with opened(config) as node:
        store = node.store("main")
        run = Import(store)
        await run.begin(reader.header)
        for lines in batches[:forgotten]:
            await run.take(lines)
        await age(node)
        # This begins a segment with room for the rest, so that the journal drops none of that.
        await node.store("filler").streams.append("f", ANY_VERSION, [NewEvent("e", "x" * 20_000)])
        await commit(node)
        await eventually(lambda: len(segments(config.data_dir / "journal")), equal_to(1))
        for lines in batches[forgotten:]:
            await run.take(lines)
        await run.end(reader.removed_meanwhile)
        if journal != "end":
            await commit(node)
        for _ in range(later):
            await store.streams.append("later", ANY_VERSION, booked())
        return small(image(config.data_dir, directory / "killed")), await events_of(store)


def harm(config: Config, *parts: str) -> None:
    """Overwrite the tables and indexes whose names match. `skips` stands for `AROUND_SKIPS`."""
    if "skips" in parts:
        change(config, AROUND_SKIPS)
    names = " OR ".join(f"name GLOB '{each}'" for each in parts)
    pages = change(config, f"SELECT pageno FROM dbstat WHERE {names}")
    with file_of(config).open("r+b") as file:
        for (page,) in pages:
            file.seek((page - 1) * 4096)
            file.write(bytes(4096))


async def test_an_import_that_is_only_in_the_journal_is_replayed(shop: Shop, tmp_path: Path) -> None:
    config, before = await imported(shop, tmp_path, "end")
    assert change(config, "SELECT 1 FROM stream WHERE name = 'bare'") == []
    new = small(tmp_path / "new")
    assert (await command("salvage", "--data-dir", config.data_dir, "--to", new.data_dir))["complete"]
    assert await events_in(new) == before
    async with opened(new) as node:
        assert await answers(node.store("main")) == shop.answers


@pytest.mark.parametrize("damage", ["event", "event*", "skips", "meta skips"])
async def test_the_journal_gives_back_the_rows_around_skipped_positions(
    shop: Shop, tmp_path: Path, damage: str
) -> None:
    config, before = await imported(shop, tmp_path, "whole", later=1)
    harm(config, *damage.split())
    report, new = await salvaged(config)
    after = await events_in(new)
    # Without the meta table, nothing follows the last imported event to give it its place.
    missing = [at for at, event in before.items() if after.get(at) != event]
    assert missing == ([max(before) - 1] if "meta" in damage else [])
    assert report.complete == (not missing)


async def test_skipped_positions_are_not_taken_for_later_appends(shop: Shop, tmp_path: Path) -> None:
    config, before = await imported(shop, tmp_path, "whole", later=50)
    first = min(at for at, event in before.items() if event.stream_id == "bare")
    change(config, f"DELETE FROM event WHERE position > {first - BEGINNINGS['bare'] - 15}")
    harm(config, "meta")
    after = await events_in((await salvaged(config))[1])
    later = {at: event.event_id for at, event in before.items() if event.stream_id == "later"}
    assert {at: event.event_id for at, event in after.items() if event.stream_id == "later"} == later


@pytest.mark.parametrize("journal", ["whole", "end", "nothing"])
@pytest.mark.parametrize("damage", DAMAGE)
async def test_no_stream_looks_whole_and_no_event_is_lost_in_silence(
    shop: Shop, tmp_path: Path, damage: str, journal: str
) -> None:
    config, before = await imported(shop, tmp_path, journal)
    harm(config, *damage.split())
    report, new = await salvaged(config)
    main = main_of(report)
    after = await events_in(new)
    kept = {event.event_id: event.version for event in after.values() if not event.lost}
    marked = {(event.stream_id, event.version) for event in after.values() if event.lost}
    for position, event in before.items():
        if event.event_id not in kept:
            assert (event.stream_id, event.version) in marked or after[position].lost
            assert not report.complete
        elif event.stream_id not in main.moved:
            assert kept[event.event_id] == event.version
    async with opened(new) as node:
        store = node.store("main")
        for name in STREAMS:
            # A stream of which nothing is left can only be named.
            if name not in main.open_ended or await store.streams.exists(name):
                with suppress(BeginningRemoved, EventsLost):
                    assert await store.load(name, Account) == shop.answers[name], name
