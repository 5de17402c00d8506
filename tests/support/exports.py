"""Shortened streams of every kind, and the beginnings that an export of them must have."""

from __future__ import annotations

from typing import Any

from shoal.store.api import Store
from shoal.store.transfer.export_file import Beginning
from shoal.store.transfer.exporting import Export
from shoal.types import ANY_VERSION, EventFilter, NewEvent

_ALL = {
    "bare": (2, None),
    "exact": (2, b"\xff\x00"),
    "latest": (2, "at 3"),
    "too-old": (2, None),
    "premature": (2, None),
    "program": (2, "own"),
    "again-cut": (6, None),
}
BEGINNINGS = [
    (EventFilter(), _ALL),
    (EventFilter(stream_pattern="*a*e*"), {name: _ALL[name] for name in ("bare", "latest", "premature")}),
    (EventFilter(types=("t2",)), _ALL | {"latest": (2, "at 2")}),
    (EventFilter(types=("t3",)), {}),
]
"""For each selection, the first version and the snapshot's data of the streams that are marked as shortened."""


async def shorten_in_every_way(store: Store) -> None:
    """Give streams the events `t0` to `t3`, and remove the first two from all but `whole` and `again`."""
    four = [NewEvent(f"t{n}", n) for n in range(4)]
    save = store.snapshots.save
    await save("premature", 3, "saved before its event")
    for name in ("again", "again-cut"):
        await store.streams.append(name, ANY_VERSION, four)
        await store.streams.delete(name)
    for name in ("whole", "again", *_ALL):
        await store.streams.append(name, ANY_VERSION, four)
    await save("whole", 1, "not needed")
    await save("exact", 1, b"\xff\x00")
    await save("too-old", 0, "lacks an event")
    for version in (1, 2, 3):
        await save("latest", version, f"at {version}")
    await save("program", 1, "own", {"$kind": "Order"})
    await save("program", 2, "aggregate")
    for name in _ALL:
        await store.streams.scavenge(name, keep_versions=2, require_snapshot=False, force=True)


async def beginnings(store: Store, selection: EventFilter) -> dict[str, tuple[int, Any]]:
    """Export the selection, check its events, and return its beginnings in the form of `BEGINNINGS`."""
    export = Export(store, selection)
    await export.start()
    items = [item async for page in export.pages() for item in page]
    events = [each for each in items if not isinstance(each, Beginning)]
    assert events == (await store.streams.read_events(selection, count=None, allow_removed=True)).events
    found = {}
    for at, item in enumerate(items):
        if isinstance(item, Beginning):
            assert (items[at + 1].stream_id, items[at + 1].version) == (item.stream_id, item.version)
            if item.recreated:
                assert (item.stream_id, item.version) == ("again", 4)
            else:
                found[item.stream_id] = (item.version, item.snapshot and item.snapshot.data)
    assert export.beginnings_removed == len(found)
    assert export.snapshots == sum(data is not None for _, data in found.values())
    return found
