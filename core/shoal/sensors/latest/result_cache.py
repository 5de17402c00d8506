"""Keeps the latest values that requests have read, until their streams or their descriptions change."""

# Latest values do not depend on the present time. They say when a field turns silent, and the reader compares that with
# its clock. They do not depend on the token either, which only decides which streams a request may name.

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from shoal.model.descriptions.index import DescriptionIndex
from shoal.sensors.latest.reading import read_latest
from shoal.sensors.shown import ShownStream
from shoal.store.common.ports import Scope
from shoal.store.local import LocalStore

CACHE_BYTES: Final = 3_000_000
"""The limit for one store, measured in the size of the results as MessagePack."""


class ResultCache:
    """The latest values of some of a store's streams."""

    def __init__(self) -> None:
        self._results: dict[str, tuple[ShownStream, int]] = {}
        self._bytes = 0
        self._evictable: set[str] = set()
        """The keys of `_results`. A set gives them up in no particular order, so that a page that asks for more streams
        than fit still finds many. Evicting the oldest would leave it none."""
        self._reads: dict[object, set[str]] = {}
        """For each read in progress, its streams that have not changed since it began."""
        self._index = DescriptionIndex((), {})

    async def read(self, store: LocalStore, stream_ids: Sequence[str], scope: Scope) -> list[ShownStream]:
        """Return what `read_latest` would. The scope must allow all these streams."""
        context = store.scans.context
        index = await store.descriptions.index()
        self._follow(index)
        # Damage changes what may be shown of events that have not changed.
        if context.damage():
            self.forget(None)
        found = {name: self._results[name][0] for name in stream_ids if name in self._results}
        missing = [name for name in stream_ids if name not in found]
        unchanged = self._reads[key := object()] = {*missing}
        try:
            read = await read_latest(store, missing, scope)
            # A description that has changed meanwhile may or may not be in the result.
            is_current = not read or await store.descriptions.index() is index
        finally:
            del self._reads[key]
        for each in read:
            found[each.stream_id] = each
            # A later read may find more in a stream that is sampled or still being indexed. A failed value is replaced
            # by one from the stream that this one continues, if the token may read that.
            is_final = not each.sampled and each.incomplete not in {"indexing", "damaged"}
            if (
                is_current
                and is_final
                and each.stream_id in unchanged
                and not index.continued(each.stream_id)
            ):
                self._keep(each)
        return [found[name] for name in stream_ids if name in found]

    def forget(self, stream_ids: Iterable[str] | None) -> None:
        """Drop the results of these streams, or with None those of all."""
        if stream_ids is None:
            stream_ids = set(self._results).union(*self._reads.values())
        for name in stream_ids:
            self._drop(name)
            for unchanged in self._reads.values():
                unchanged.discard(name)

    def _follow(self, index: DescriptionIndex) -> None:
        if index is not self._index:
            names = set(self._results).union(*self._reads.values())
            self.forget([name for name in names if index.layers(name) != self._index.layers(name)])
            self._index = index

    def _keep(self, stream: ShownStream) -> None:
        self._drop(stream.stream_id)
        size = len(msgspec.msgpack.encode(stream))
        self._results[stream.stream_id] = stream, size
        self._evictable.add(stream.stream_id)
        self._bytes += size
        while self._bytes > CACHE_BYTES:
            self._drop(self._evictable.pop())

    def _drop(self, name: str) -> None:
        if name in self._results:
            self._bytes -= self._results.pop(name)[1]
            self._evictable.discard(name)


_OF_STORES: Final = WeakKeyDictionary[LocalStore, ResultCache]()


async def cached_latest(store: LocalStore, stream_ids: Sequence[str], scope: Scope) -> list[ShownStream]:
    """Return the latest values of streams that `LocalScans.stream_ids` has found, and read only the changed ones."""
    if (cache := _OF_STORES.get(store)) is None:
        cache = _OF_STORES[store] = ResultCache()
        store.scans.context.memory.on_change = cache.forget
    return await cache.read(store, stream_ids, scope)
