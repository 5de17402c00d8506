"""An import reads only the streams about which the store's answers for many streams leave a doubt."""

from __future__ import annotations

from io import BytesIO

import pytest

from shoal.store.transfer.export_file import Reader, Writer
from shoal.store.transfer.exporting import Export
from shoal.store.transfer.importing import Import
from shoal.store.transfer.renaming import Renaming
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, EventFilter, NewEvent, StreamWrite

ORDERS = [f"order-{number}" for number in range(100)]


async def store_with(names, clock=None):
    store = MemoryStore("main", clock or FakeClock())
    events = [NewEvent("placed", {}), NewEvent("paid", {})]
    await store.streams.append_many([StreamWrite(name, ANY_VERSION, events) for name in names])
    return store


@pytest.fixture
async def file():
    export = Export(await store_with(ORDERS), EventFilter())
    writer = Writer(await export.start(), None)
    return b"".join([writer.encode(items) async for items in export.pages()]) + writer.end()


async def imported(store, file, monkeypatch, renaming=None):
    """Return the import, and the streams that it has read."""
    read = []
    read_page = store.streams.read_page
    job = Import(store)
    with monkeypatch.context() as patch:
        patch.setattr(
            store.streams, "read_page", lambda name, *rest: read.append(name) or read_page(name, *rest)
        )
        await job.run(Reader(BytesIO(file), renaming=renaming))
    return job, read


@pytest.mark.parametrize("renaming", [None, Renaming("", "site/")])
async def test_new_streams_are_not_read(file, monkeypatch, renaming):
    job, read = await imported(await store_with(["other"]), file, monkeypatch, renaming)
    assert (job.stored, read) == (200, [])


async def test_a_repeated_import_reads_only_a_shortened_stream(file, monkeypatch):
    store = await store_with(["other"])
    await imported(store, file, monkeypatch)
    await store.streams.scavenge("order-7", keep_versions=1, require_snapshot=False)
    job, read = await imported(store, file, monkeypatch)
    assert (job.stored, job.duplicates.readable, job.duplicates.removed) == (0, 199, 1)
    assert {*read} == {"order-7"}


@pytest.mark.parametrize("removal", ["cut", "delete"])
@pytest.mark.parametrize("late", ["order-0", "order-50", "order-99"])
async def test_one_newer_stream_among_many_missing_ones_is_refused(file, monkeypatch, late, removal):
    clock = FakeClock()
    clock.advance(60_000)
    store = await store_with([late], clock)
    if removal == "cut":
        await store.streams.scavenge(late, keep_versions=1, require_snapshot=False)
    else:
        await store.streams.delete(late)
        await store.streams.append(late, ANY_VERSION, [NewEvent("placed", {})])
    job, _ = await imported(store, file, monkeypatch)
    assert (job.stored, [*job.refused]) == (198, [late])
    assert "older events would come after" in job.refused[late]
