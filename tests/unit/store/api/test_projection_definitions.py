"""What `Projection` refuses, and the format of its checkpoint."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from shoal import EventFilter, Query, QueryItem
from shoal.errors import ConfigError, OtherHistory
from shoal.projections import OtherRevision
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.ledger import book, column, ledger, reset, seen


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("name", each) for each in ("", "it's", "a" * 129, None)),
        *(("revision", each) for each in (0, "2", 1.5, True, 2**63)),
        ("allow_removed", "no"),
        *(("may_forget", each) for each in ("", None, True, [b"a"], {"a": 1})),
        *(("replaces", each) for each in ("", "ledger", ledger())),
        ("selection", EventFilter(since="2020-01-01T00:00:00Z")),
        ("transaction", "orders.db"),
        ("apply", asyncio.sleep),
        ("reset", None),
    ],
)
def test_a_mistake_is_refused_by_its_argument(name, value):
    with pytest.raises(ConfigError) as raised:
        replace(ledger(), **{name: value})
    assert raised.value.key == name


def test_neither_a_connection_nor_a_path_is_a_transaction():
    with closing(sqlite3.connect(":memory:")) as connection:
        for given in (connection, "orders.db"):
            with pytest.raises(ConfigError, match="opens one"):
                ledger(given)


async def test_the_released_format_of_a_checkpoint_is_continued():
    store = MemoryStore("main", FakeClock())
    await book(store, count=3, tags=("shop:7", "b"))
    query = Query((QueryItem(("booked",), ("b",)),))
    projection = ledger(selection=EventFilter(("paid", "booked"), ("shop:7", "b"), "all", "account-*", query))
    selection = (
        '{"stream_pattern": "account-*", "types": ["booked", "paid"], "tags": ["b", "shop\\u003a7"], '
        '"all_tags": true, "query": [[["booked"], ["b"]]]}'
    )
    columns = "name, revision, selection, history, position, epoch_us, events, unfinished"

    def write():
        with projection.transaction() as database:
            reset(database)
            database.execute(f"CREATE TABLE shoal_projections ({columns}, of_a_later_release)")
            database.execute(
                "INSERT INTO shoal_projections VALUES ('ledger', 1, ?, ?, 2, 0, 2, 0, 0)",
                (selection, store.history),
            )

    await asyncio.to_thread(write)
    await store.project(projection)
    assert await seen(projection) == [3]


async def test_a_checkpoint_with_a_field_of_a_later_release_needs_a_revision():
    store = MemoryStore("main", FakeClock())
    await store.project(projection := ledger())
    stored = await book(store)
    later = """UPDATE shoal_projections SET selection = '{"stream_pattern": "account-*", "later": 1}'"""
    await asyncio.to_thread(column, projection, later)
    with pytest.raises(OtherRevision, match="later"):
        await store.project(projection)
    await store.project(replace(projection, revision=2))
    assert await seen(projection) == stored


async def test_the_tables_of_one_memory_store_are_not_taken_for_those_of_another():
    first, second = MemoryStore("main", FakeClock()), MemoryStore("main", FakeClock())
    await book(first)
    await book(second, "account-bob")
    await first.project(projection := ledger())
    with pytest.raises(OtherHistory, match="discard_tables=True"):
        await second.project(projection)
