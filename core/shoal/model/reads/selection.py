"""A projection's selection in a canonical form, which its checkpoint and its subscription both store."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from shoal.types import EventFilter, Query, QueryItem


class Selection(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event filter without times. Each item of `query` has a list of types and a list of tags."""

    stream_pattern: str | None = None
    types: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    all_tags: bool = False
    query: tuple[tuple[tuple[str, ...], tuple[str, ...]], ...] = ()
    system: bool = False


def canonical(selection: EventFilter) -> Selection:
    """Return the form in which neither the order nor repetitions of types and tags show."""
    items = () if selection.query is None else selection.query.items
    return Selection(
        selection.stream_pattern,
        _ordered(selection.types),
        _ordered(selection.tags),
        selection.tags_match == "all" and len({*selection.tags}) > 1,
        tuple(sorted({(_ordered(item.types), _ordered(item.tags)) for item in items})),
        selection.system,
    )


def filter_of(selection: Selection) -> EventFilter:
    """Return a filter that selects the same events."""
    return EventFilter(
        selection.types,
        selection.tags,
        "all" if selection.all_tags else "any",
        selection.stream_pattern,
        Query(tuple(QueryItem(*item) for item in selection.query)) if selection.query else None,
        selection.system,
    )


def added_types(old: Selection, new: Selection) -> tuple[str, ...]:
    """Return the types that `new` selects besides those of `old`, or nothing if the two also differ in another way."""
    # An empty list of types selects every type, so a selection that gets its first type has become narrower.
    in_list = {*new.types} - {*old.types} if old.types else set()
    in_query = _types_in_query(new) - _types_in_query(old) if old.query else set()
    remaining = {
        (_ordered({*types} - in_query), tags) for types, tags in new.query if not types or {*types} - in_query
    }
    without = replace(new, types=_ordered({*new.types} - in_list), query=tuple(sorted(remaining)))
    return _ordered(in_list | in_query) if without == old else ()


def _types_in_query(selection: Selection) -> set[str]:
    return {name for types, _ in selection.query for name in types}


def _ordered(texts: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({*texts}))
