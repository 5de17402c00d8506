"""Keeps the field indexes of streams in the node's cache, and finishes long ones in the background."""

# A *field index* has the newest few values of each field of a stream. The *cost* of updating it is the number of
# events that were read, plus the KiB that were decoded.

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from itertools import islice
from typing import Final
from weakref import WeakKeyDictionary

import apsw
import msgspec

from shoal.base.timeouts import SERIES_STEP_MS
from shoal.errors import DatabaseCorrupt, Timeout
from shoal.sensors.latest import indexing
from shoal.sensors.latest.field_index import FieldIndex, Indexed
from shoal.storage.extents import only_sound, reads
from shoal.storage.series.summaries import BUSY_PAUSE
from shoal.storage.series.summaries_db import SummariesDb, SummariesLostError
from shoal.store.common.ports import ScanView, Scope
from shoal.store.local import LocalStore
from shoal.store.pipeline.context import StoreContext
from shoal.store.series.scans import Cache, stored_view

WAITING_STREAMS: Final = 1_024
SAVED_COST: Final = 32
"""A field index is saved only once updating it costs this much, so that a refresh rarely writes to disk."""
INDEXED_TOGETHER: Final = 200
BACKGROUND_STEPS: Final = 12
"""How many steps of field indexes are built in the background before requests get their turn."""
INDEXING: Final = "indexing the fields of a stream"

_UNINDEXED: Final = WeakKeyDictionary[LocalStore, dict[str, None]]()
"""The streams of each store that wait for the background, in the order in which they were requested."""
_decode: Final = msgspec.msgpack.Decoder(FieldIndex).decode


async def cached_indexes(store: LocalStore, names: Sequence[str]) -> dict[str, Indexed]:
    """Return the field indexes of streams, for the events that SQLite has at the time of the call.

    Those that are incomplete are finished in the background. The result is empty if nothing can be cached.
    """
    context = store.scans.context
    if (cache := store.scans.cache) is None:
        return {}
    unindexed = _UNINDEXED.setdefault(store, {})
    # A request does not wait for the work that the background is already doing.
    steps = 1 if unindexed.keys() & names else indexing.REQUEST_STEPS
    try:
        indexes = await _index(context, cache, names, steps)
    except SummariesLostError:
        return {}
    except Timeout:  # The node is slow, or the thread is building a summary.
        indexes = {name: Indexed(FieldIndex(), 0, is_complete=False) for name in names}
    for name, each in indexes.items():
        if not each.is_complete and len(unindexed) < WAITING_STREAMS:
            unindexed[name] = None
    if unindexed:
        cache.start(INDEXING, partial(_finish, context, cache, unindexed))
    return indexes


async def _finish(context: StoreContext, cache: Cache, unindexed: dict[str, None]) -> None:
    together = INDEXED_TOGETHER
    while unindexed:
        names = [*islice(unindexed, together)]
        began = time.monotonic()
        head = context.memory.state.position
        try:
            for name, each in (await _index(context, cache, names, BACKGROUND_STEPS, SERIES_STEP_MS)).items():
                if each.is_complete:
                    del unindexed[name]
        except SummariesLostError:
            unindexed.clear()  # already logged; the next request tries again
        except Exception as error:  # noqa: BLE001 - the next request for this stream tries again
            if not isinstance(error, DatabaseCorrupt):  # damage is a finding of its own
                context.failures.report(INDEXING, error)
            if len(names) == 1:
                del unindexed[names[0]]
            together = 1  # so that one bad stream does not stop the others
        if context.memory.state.position != head:
            await asyncio.sleep(BUSY_PAUSE * (time.monotonic() - began))


async def _index(
    context: StoreContext, cache: Cache, names: Sequence[str], steps: int, min_timeout_ms: int = 0
) -> dict[str, Indexed]:
    keys = {name: sha256(json.dumps([context.history(), name]).encode()).hexdigest() for name in names}
    # The caller has chosen the streams, so the view's scope plays no part.
    found = await cache.run(
        _update, keys, stored_view(context, Scope()), steps, min_timeout_ms=min_timeout_ms
    )
    if all(each.is_complete for each in found.values()):
        context.failures.clear(INDEXING)
    return found


@reads(only_sound)
def _update(
    connection: apsw.Connection, db: SummariesDb, keys: dict[str, str], view: ScanView, steps: int
) -> dict[str, Indexed]:
    """Update the cached field indexes of the streams in `keys`, which maps their ids to their keys in the cache."""
    db.prepare()
    cached = db.entries(keys.values(), _decode)
    firsts = {key: index.first for key, index in cached.items()}
    found = indexing.update(connection, view, {name: cached.get(key) for name, key in keys.items()}, steps)
    changed = {
        keys[name]: index
        for name, (index, cost, is_complete) in found.items()
        if cost >= SAVED_COST
        or (cost and not is_complete)
        or firsts.get(keys[name], index.first) != index.first  # values of removed events leave the cache
    }
    if changed:
        db.save_entries(changed)
    return found
