"""Tests for listing streams: sort order, filtering by prefix or pattern, and paging."""

from __future__ import annotations

import pytest
import pytest_asyncio

from shoal.errors import InvalidRequest
from shoal.types import NO_STREAM, NewEvent, StreamWrite

NAMES = ["a", "a/1", "a/10", "a/2", "b?x", "z", "Ä", "é", "日本", "😀"]
IN_ORDER = sorted(NAMES, key=str.encode)


@pytest_asyncio.fixture(loop_scope="session")
async def many(store):
    for name in reversed(NAMES):
        await store.streams.append(name, NO_STREAM, [NewEvent("e", 1)] * (2 if name == "z" else 1))
    return store


async def test_ids_are_sorted_bytewise(many):
    assert await many.streams.list_streams() == IN_ORDER


async def test_a_new_store_has_no_streams(store):
    assert await store.streams.list_streams() == []
    assert (await store.streams.list_page()).next is None


@pytest.mark.parametrize(
    ("options", "found"),
    [
        ({"prefix": "a"}, ["a", "a/1", "a/10", "a/2"]),
        ({"prefix": "a/1"}, ["a/1", "a/10"]),
        ({"prefix": "日"}, ["日本"]),
        ({"prefix": "nobody"}, []),
        ({"prefix": "a_"}, []),
        ({"prefix": "%"}, []),
        ({"pattern": "a/*"}, ["a/1", "a/10", "a/2"]),
        ({"pattern": "a/?"}, ["a/1", "a/2"]),
        ({"pattern": "*1*"}, ["a/1", "a/10"]),
        ({"pattern": "?"}, ["a", "z", "Ä", "é", "😀"]),
        ({"prefix": "a/1", "pattern": "*0"}, ["a/10"]),
        ({"after": "a/10"}, IN_ORDER[IN_ORDER.index("a/10") + 1 :]),
        ({"prefix": "a", "after": "a/1", "count": 1}, ["a/10"]),
    ],
)
async def test_prefix_pattern_after_and_count_select_streams(many, options, found):
    assert await many.streams.list_streams(**options) == found


@pytest.mark.parametrize("pattern", [None, "*"])
async def test_paging_lists_every_stream(many, pattern):
    found, after = [], None
    while True:
        page = await many.streams.list_page("", pattern, after, 3)
        assert len(page.streams) <= 3
        found += page.streams
        after = page.next
        if after is None:
            break
    assert [stream.stream_id for stream in found] == IN_ORDER
    assert {stream.stream_id: stream.version for stream in found}["z"] == 1


async def test_deleted_streams_are_not_listed(many):
    await many.streams.delete("a")
    await many.streams.delete("z", hard=True)
    assert await many.streams.list_streams() == [name for name in IN_ORDER if name not in {"a", "z"}]
    await many.streams.append("a", NO_STREAM, [NewEvent("e", 1)])
    assert "a" in await many.streams.list_streams()


@pytest.mark.parametrize("count", [0, -1, 2**53])
async def test_a_count_out_of_range_is_refused(many, count):
    with pytest.raises(InvalidRequest):
        await many.streams.list_streams(count=count)
    with pytest.raises(InvalidRequest):
        await many.streams.list_page(count=count)


async def test_the_count_may_exceed_the_page_size(many):
    assert await many.streams.list_streams(count=1_000_000) == IN_ORDER
    assert (await many.streams.list_page(count=1_000_000)).streams


async def test_an_ordinary_store_has_no_system_streams(many):
    assert await many.streams.list_streams(prefix="$") == []
    assert await many.streams.list_streams(system=True) == IN_ORDER


@pytest.mark.slow
async def test_all_are_listed_however_many_there_are(store):
    """Listing returns every stream, even with more than 10,000 streams or more than one page."""
    names = [f"s{number:05}" for number in range(10_100)]
    for first in range(0, len(names), 50):
        writes = [StreamWrite(name, NO_STREAM, [NewEvent("e", 1)]) for name in names[first : first + 50]]
        await store.streams.append_many(writes)
    assert await store.streams.list_streams() == names


async def test_a_dot_is_a_valid_prefix_although_it_is_not_a_stream_id(store):
    for name in (".a", "..b", "c"):
        await store.streams.append(name, NO_STREAM, [NewEvent("e", 1)])
    assert await store.streams.list_streams(".") == ["..b", ".a"]
    assert await store.streams.list_streams("..") == ["..b"]
    assert await store.streams.list_streams(after=".") == ["..b", ".a", "c"]
