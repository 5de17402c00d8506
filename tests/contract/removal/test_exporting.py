"""An export marks each shortened stream, with the snapshot that replaces its removed events, on every kind of store."""

import pytest

from shoal.errors import Unavailable
from shoal.store.transfer.exporting import Export
from shoal.types import ANY_VERSION, EventFilter, NewEvent
from tests.support.exports import BEGINNINGS, beginnings, shorten_in_every_way


@pytest.mark.parametrize(("selection", "expected"), BEGINNINGS)
async def test_a_shortened_stream_begins_with_the_snapshot_that_fits(store, selection, expected):
    await shorten_in_every_way(store)
    assert await beginnings(store, selection) == expected


async def test_a_snapshot_that_includes_events_after_the_start_of_the_export_is_left_out(store):
    await store.streams.append("s", ANY_VERSION, [NewEvent("t", 1)] * 3)
    await store.snapshots.save("s", 1, "in time")
    await store.streams.scavenge("s", keep_versions=1)
    export = Export(store, EventFilter())
    await export.start()
    await store.streams.append("s", 2, [NewEvent("t", 1)])
    await store.snapshots.save("s", 3, "too late")
    beginning, event = [item async for page in export.pages() for item in page]
    assert (beginning.snapshot.data, event.version) == ("in time", 2)


async def test_a_removal_between_a_page_and_its_beginnings_fails_the_export(store, monkeypatch):
    await store.streams.append("s", ANY_VERSION, [NewEvent("t", 1)] * 3)
    await store.streams.scavenge("s", keep_versions=2, require_snapshot=False)
    starts = store._starts

    async def overtaken(*arguments):
        await store.streams.scavenge("s", keep_versions=1, require_snapshot=False)
        return await starts(*arguments)

    monkeypatch.setattr(store, "_starts", overtaken)
    with pytest.raises(Unavailable, match="were removed during the export"):
        await beginnings(store, EventFilter())
