"""Reads the latest values of a store's sensors."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from shoal.errors import DatabaseCorrupt
from shoal.model.descriptions.index import rules_in
from shoal.model.descriptions.types import Override
from shoal.model.series.series import Fields, SeriesQuery, Value, field_path
from shoal.sensors import home_assistant
from shoal.sensors.latest.field_index import FieldIndex, Indexed
from shoal.sensors.latest.fields import LatestStream, Wanted, unreadable_stream
from shoal.sensors.shown import ShownStream, needed_fields, shown
from shoal.store.common.ports import Scope
from shoal.store.local import LocalStore
from shoal.store.reads.stream_reads import find_head
from shoal.store.series.history import NOTHING
from shoal.store.series.scans import stored_view
from shoal.types import EventFilter


async def read_latest(
    store: LocalStore,
    stream_ids: Sequence[str],
    scope: Scope,
    *,
    apply_overrides: bool = True,
    watched: Sequence[str] = (),
) -> list[ShownStream]:
    """Return the latest values of streams that `LocalScans.stream_ids` has found, and how to show them.

    An alarm names its fields in `watched`, and then gets them even if they look like ids or labels.
    """
    if not stream_ids:
        return []
    index = await store.descriptions.index()
    overrides = index.overrides if apply_overrides else {}
    descriptions = {
        name: (await home_assistant.completed(store, index.described(name)), overrides.get(name, Override()))
        for name in stream_ids
    }
    wanted = {
        name: Wanted(name, {*needed_fields(*each), *watched}, partial(rules_in, *each))
        for name, each in descriptions.items()
    }
    found = await latest_values(store, stream_ids, scope, wanted)
    return await asyncio.to_thread(lambda: [shown(each, *descriptions[each.stream_id]) for each in found])


async def latest_values(
    store: LocalStore, stream_ids: Sequence[str], scope: Scope, wanted: Mapping[str, Wanted] | None = None
) -> list[LatestStream]:
    """Return the latest values of streams that `LocalScans.stream_ids` has found. Raises Timeout, TooBusy."""
    wanted = wanted or {name: Wanted(name) for name in stream_ids}
    found = await _readable(store, stream_ids, scope, wanted)
    return [await _mended(store, each, wanted[each.stream_id], scope) for each in found]


async def _mended(store: LocalStore, stream: LatestStream, wanted: Wanted, scope: Scope) -> LatestStream:
    """Replace each value that has failed or is ignored by the last one that counts, however long ago that was."""
    fields = []
    for field in stream.fields:
        path = field_path(field.field, "field")
        has_value = not (isinstance(field.value, float) and math.isnan(field.value))
        if has_value and not (
            (sieve := wanted.rules(path).sieve) and sieve.rejects(field.epoch_us, field.value)
        ):
            fields.append(field)
            continue
        # This range begins just after the value, so `preceding` searches backward from that value.
        query = SeriesQuery(
            field.type,
            stream.stream_id,
            Fields(path, states=field.kind == "text"),
            field.epoch_us + 1,
            None,
            1,
        )
        try:
            preceding = await store.scans.preceding(query, scope)
        except DatabaseCorrupt:
            stream = replace(stream, incomplete="damaged")
            preceding = NOTHING
        stream = replace(stream, sampled=stream.sampled or preceding.sampled)
        # There is at most one point. Without one, only a field that has failed is listed, to say just that.
        never = Value(min(stream.first_epoch_us, field.epoch_us), 0, math.nan)
        time_us, _, value = next((each.last for each in preceding.points.values()), never)
        if preceding.points and field.kind == "boolean":
            value = bool(value)
        if preceding.points or field.failed:
            since_us = field.unusable_since_us if has_value else time_us
            fields.append(
                replace(field, value=value, epoch_us=time_us, unusable_since_us=since_us, retained=UNSET)
            )
    return replace(stream, fields=fields)


async def _readable(
    store: LocalStore, stream_ids: Sequence[str], scope: Scope, wanted: Mapping[str, Wanted]
) -> list[LatestStream]:
    """Read the latest values. After damage, try each stream alone, and then only its newest events."""
    read = partial(_read, store, scope, wanted)
    # The reader has reported the damage. It must not hide the other streams.
    with suppress(DatabaseCorrupt):
        return await read(stream_ids, indexed=True)
    if len(stream_ids) != 1:
        return [each for name in stream_ids for each in await _readable(store, [name], scope, wanted)]
    with suppress(DatabaseCorrupt):
        return [replace(each, incomplete="damaged") for each in await read(stream_ids, indexed=False)]
    head = await find_head(store.scans.context, stream_ids[0])
    return [] if head is None else [unreadable_stream(stream_ids[0], head.version)]


async def _read(
    store: LocalStore,
    scope: Scope,
    wanted: Mapping[str, Wanted],
    stream_ids: Sequence[str],
    *,
    indexed: bool,
) -> list[LatestStream]:
    """Read the latest values from the newest events, and if `indexed` also from all older ones."""
    # A node without a page or an alarm never needs these.
    from shoal.sensors.latest.index_cache import cached_indexes
    from shoal.sensors.latest.query import latest

    context = store.scans.context
    selection = EventFilter(system=scope.system)
    async with store.scans.turn():
        tail = [row for each in stream_ids for row in context.memory.matching_in_stream(selection, each)]
        view = stored_view(context, scope)._replace(tail=tail)
        if indexed:
            indexes = await cached_indexes(store, stream_ids)
        else:
            indexes = dict.fromkeys(stream_ids, Indexed(FieldIndex(), 0, is_complete=False))
        return await context.reader.run(latest, view, stream_ids, indexes, wanted)
