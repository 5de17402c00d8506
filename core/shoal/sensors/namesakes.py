"""Tells streams with the same title apart by a part of their ids, the qualifier."""

# For example, if `barn/door` and `house/door` both have the title "Door", their qualifiers are `barn` and `house`.

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final
from weakref import WeakKeyDictionary

from shoal.base.text import shared_length
from shoal.model.descriptions.entities import ENTITY
from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.descriptions.types import Override, StreamDescription
from shoal.sensors.home_assistant import completed
from shoal.sensors.shown import ShownStream, heading
from shoal.store.common.ports import Scope, StreamSearch
from shoal.store.local import LocalStore

MAX_STREAMS: Final = 10_000
_LEVEL: Final = re.compile(r"[/,]?[^/,]{1,40}|[/,]")
"""Splits an id into *levels*: `barn/north,id=1` has `barn`, `/north` and `,id=1`. A long one counts as several."""


def qualifiers_of(titles: Mapping[str, str], allows: Callable[[str], bool] = bool) -> dict[str, str]:
    """Return the qualifier of each allowed stream that shares its title with another allowed one."""
    # `titles` maps stream ids to titles. No id is empty, so the default `bool` allows every stream.
    groups = defaultdict(list)
    for name in filter(allows, titles):
        groups[titles[name]].append(name)
    pairs = (zip(names, _differences(names), strict=True) for names in groups.values() if len(names) > 1)
    # A title that is the stream's whole id already identifies it.
    return {name: part for each in pairs for name, part in each if name != titles[name]}


def _differences(names: list[str]) -> list[str]:
    """Skip the levels with which all ids begin, and take as few of the next ones as tell the ids apart."""
    levels = [_LEVEL.findall(name) for name in names]
    # The last level of an id is never skipped, so that each id has something left.
    start = shared_length(each[:-1] for each in levels)
    for end in range(start, max(map(len, levels))):
        parts = ["".join(each[start : end + 1]).lstrip("/,") for each in levels]
        if len({*parts} - {""}) == len(names):
            return parts
    return names


class Namesakes:
    """The titles and qualifiers of one store's streams, as of the last `refresh`, which replaces both on a change."""

    def __init__(self) -> None:
        self.titles: dict[str, str] = {}
        self.qualifiers: dict[str, str] = {}
        self._index: DescriptionIndex | None = None
        self._lock = asyncio.Lock()

    async def refresh(self, store: LocalStore, seen: Sequence[ShownStream] = ()) -> None:
        """Follow the store's changes. `seen` reveals titles that events have changed. Raises ShoalError."""
        async with self._lock:
            index = await store.descriptions.index()
            # This maps each created stream to True and each deleted one to False. It is None if they are unknown.
            changes = store.take_stream_changes()
            known = self.titles
            has_same_descriptions = index is self._index
            # The store hands out each change only once. So `_index` is None until this refresh has succeeded, which
            # makes the next one start over after a failure.
            self._index = None
            # New descriptions can change any title. To start over, forget all titles and treat each stream as new.
            if changes is None or not has_same_descriptions:
                known, changes = {}, dict.fromkeys(await _listed(store, index), True)
            retitled = (
                each.stream_id for each in seen if known.get(each.stream_id, each.title) != each.title
            )
            # A retitled stream is treated as new too. After starting over, even an empty result replaces the titles.
            if (changes := dict.fromkeys(retitled, True) | changes) or known is not self.titles:
                # The stream of a Home Assistant entity takes its title from its last event, which `completed` reads.
                entities = filter(ENTITY.search, changes)
                entity_descriptions = {
                    name: await completed(store, index.described(name)) for name in entities
                }
                titles = await asyncio.to_thread(_changed, known, changes, index, entity_descriptions)
                self.titles, self.qualifiers = titles, await asyncio.to_thread(qualifiers_of, titles)
            self._index = index


async def _listed(store: LocalStore, index: DescriptionIndex) -> list[str]:
    names = await store.scans.stream_ids(StreamSearch(), Scope(), MAX_STREAMS)
    if len(names) < MAX_STREAMS:
        return names
    # Only topics, series with tags and described streams can have another title than their id.
    # The id of an MQTT topic has a slash, and that of a series with tags has a comma.
    titled = StreamSearch(words=["/"], or_ids=[*index.exact, *index.overrides], or_patterns=["*,*"])
    return await store.scans.stream_ids(titled, Scope(), MAX_STREAMS)


def _changed(
    known: dict[str, str],
    changes: dict[str, bool],
    index: DescriptionIndex,
    said: dict[str, StreamDescription],
) -> dict[str, str]:
    titles = {name: title for name, title in known.items() if name not in changes}
    for name in filter(changes.get, changes):
        override = index.overrides.get(name, Override())
        titles[name] = heading(name, said.get(name) or index.described(name), override).title
    # If there are too many streams, those whose title is just their id are left out first.
    return dict(sorted(titles.items(), key=lambda each: each[0] == each[1])[:MAX_STREAMS])


_OF_STORES: Final = WeakKeyDictionary[LocalStore, Namesakes]()


def namesakes_of(store: LocalStore) -> Namesakes:
    """Return the one instance that a store's alarms and routes share."""
    return _OF_STORES.setdefault(store, Namesakes())
