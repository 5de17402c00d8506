"""A command asks SQLite only for what the node lacks in memory, and still recognises every id."""

from uuid import uuid4

import pytest

from shoal.errors import EventDeleted, EventIdReused
from shoal.storage.engine import readers
from shoal.store.state import memory
from shoal.types import ANY_VERSION, NewEvent
from tests.support.bank import book
from tests.support.fixtures.nodes import commit, opened, small


@pytest.fixture
def fetched(monkeypatch) -> list[object]:
    """What appends have read from SQLite."""
    needs = []
    fetch_one = readers.fetch_one
    monkeypatch.setattr(readers, "fetch_one", lambda file, need: needs.append(need) or fetch_one(file, need))
    return needs


async def test_the_appends_of_new_orders_read_nothing_however_many_there_are(tmp_path, monkeypatch, fetched):
    monkeypatch.setattr(memory, "HEADS_CACHED", 4)
    async with opened(small(tmp_path)) as node:
        for order in range(8):
            for step in ("placed", "paid", "shipped"):
                await book(node.store("main"), 1, step, stream_id=f"order-{order}")
        assert fetched == []


async def test_an_append_does_not_fetch_the_head_that_a_read_has_fetched(tmp_path, fetched):
    async with opened(small(tmp_path)) as node:
        await book(node.store("main"), 1)
    async with opened(small(tmp_path)) as node:
        assert (await book(node.store("main"), 1)).version == 1
        assert fetched == []


@pytest.mark.parametrize("committed", ["nothing", "the events", "the removal"])
@pytest.mark.parametrize("removal", ["none", "cut", "delete"])
async def test_an_id_is_recognised_wherever_its_event_is(tmp_path, removal, committed):
    first, second, third = (NewEvent("t", n, event_id=str(uuid4())) for n in range(3))
    async with opened(small(tmp_path)) as node:
        streams = node.store("main").streams
        await streams.append("s", ANY_VERSION, [first])
        await streams.append("s", ANY_VERSION, [second])
        if committed == "the events":
            await commit(node)
        if removal == "cut":
            await streams.scavenge("s", keep_versions=1, require_snapshot=False)
        elif removal == "delete":
            await streams.delete("s")
        if committed == "the removal":
            await commit(node)
        await streams.append("s", ANY_VERSION, [third])
        with pytest.raises(EventDeleted if removal == "delete" else EventIdReused):
            await streams.append("s", ANY_VERSION, [NewEvent("other", 9, event_id=first.event_id)])
        assert await streams.get_version("s") == 2
