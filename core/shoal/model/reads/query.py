"""Validates queries, conditions and filters, and compiles them into predicates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from shoal.base.text import plain_text
from shoal.base.wildcard import compile_wildcard
from shoal.errors import InvalidRequest
from shoal.model.encoding.names import SYSTEM_PREFIX, check_event_type, check_tags, check_text
from shoal.model.time.timestamps import parse_timestamp
from shoal.types import DEFAULT_COUNT, MAX_VERSION, Condition, EventFilter, Limits, Query, QueryItem

Matches = Callable[[str, str, Sequence[str]], bool]
"""Whether an event is selected, given its stream id, event type and tags."""

BOARD_STREAMS: Final = "board-*"
BOARD_READINGS: Final = ("board_measured", "board_minute_summarised")
"""The event types with which a board's agent records readings, in streams that match `BOARD_STREAMS`."""


class ScopedFilter(EventFilter, frozen=True):
    """An event filter with extra restrictions, which only the node sets.

    `patterns` are the stream patterns to which the request's access token is limited, and `excluded` are those that an
    output leaves out.
    """

    patterns: tuple[str, ...] = ()
    board_readings: bool = True
    excluded: tuple[str, ...] = ()


def scoped(selection: EventFilter, patterns: tuple[str, ...]) -> EventFilter:
    """Restrict `selection` to the streams that match one of `patterns`. Empty `patterns` restrict nothing."""
    return ScopedFilter(**msgspec.structs.asdict(selection), patterns=patterns) if patterns else selection


def scope_of(selection: EventFilter) -> tuple[str, ...]:
    """Return the stream patterns that `scoped` attached to `selection`, or an empty tuple."""
    return selection.patterns if isinstance(selection, ScopedFilter) else ()


def excluded_by(selection: EventFilter) -> tuple[str, ...]:
    """Return the patterns of the streams that `selection` leaves out."""
    return selection.excluded if isinstance(selection, ScopedFilter) else ()


def without_board_readings(selection: EventFilter) -> EventFilter:
    """Return a copy of `selection` that excludes the readings that the agent records about its board."""
    # Default to the pattern `*`, because any stream pattern switches on a limit on the rows scanned per page. Without
    # that limit, filling a page could take very long if nearly all events are board readings.
    changes: dict[str, Any] = {"board_readings": False, "stream_pattern": selection.stream_pattern or "*"}
    return ScopedFilter(**msgspec.structs.asdict(selection) | changes)


def hides_board_readings(selection: EventFilter) -> bool:
    """Whether `without_board_readings` was applied to `selection`."""
    return isinstance(selection, ScopedFilter) and not selection.board_readings


def compile_filter(selection: EventFilter) -> Matches:
    """Return a predicate for `selection`, ignoring its time range, which `span_of` handles."""
    parts: list[Matches] = []
    if not selection.system:
        parts.append(_is_not_system)
    if selection.types:
        parts.append(_any_type(selection.types))
    if selection.tags:
        parts.append(_all_tags(selection.tags) if selection.tags_match == "all" else _any_tag(selection.tags))
    if selection.stream_pattern is not None:
        parts.append(_stream_pattern(selection.stream_pattern))
    if patterns := scope_of(selection):
        parts.append(_any_of([*map(_stream_pattern, patterns)]))
    if excluded := excluded_by(selection):
        is_excluded = _any_of([*map(_stream_pattern, excluded)])
        parts.append(lambda stream_id, event_type, tags: not is_excluded(stream_id, event_type, tags))
    if hides_board_readings(selection):
        is_reading = _all_of([_any_type(BOARD_READINGS), _stream_pattern(BOARD_STREAMS)])
        parts.append(lambda stream_id, event_type, tags: not is_reading(stream_id, event_type, tags))
    if selection.query is not None:
        parts.append(compile_query(selection.query))
    return _all_of(parts)


def compile_within_stream(selection: EventFilter) -> Matches | None:
    """Like `compile_filter`, for a read that names its stream. Return None if every event of the stream matches."""
    # A read that names a system stream may see it.
    within = msgspec.structs.replace(selection, system=True, since=None)
    return None if within == EventFilter(system=True) else compile_filter(within)


def compile_query(query: Query) -> Matches:
    """Return a predicate that is true if any item of `query` matches.

    For speed, the items are indexed by tag, so that an event is tested only against items that share a tag with it.
    """
    items = query.items
    # An item with neither types nor tags matches every event, and has nothing to be indexed by.
    if len(items) == 1 or any(not item.types and not item.tags for item in items):
        return _any_of([_compile_item(item) for item in items])
    types = frozenset(name for item in items if not item.tags for name in item.types)
    counts = Counter(tag for item in items for tag in item.tags)
    of_tag: dict[str, list[Matches]] = {}
    for item in items:
        if item.tags:
            # An event must have all of an item's tags, so any one can index it. Take the one that fewest items share.
            of_tag.setdefault(min(item.tags, key=counts.__getitem__), []).append(_compile_item(item))
    matches_by_tag = {tag: _any_of(found) for tag, found in of_tag.items()}

    def matches(stream_id: str, event_type: str, tags: Sequence[str]) -> bool:
        if event_type in types:
            return True
        return any(tag in matches_by_tag and matches_by_tag[tag](stream_id, event_type, tags) for tag in tags)

    return matches


def items_of(selection: EventFilter) -> Sequence[QueryItem] | None:
    """Convert `selection` to query items, at least one of which must match. Return None if every event matches."""
    items: Iterable[QueryItem] = (QueryItem(),) if selection.query is None else selection.query.items
    if selection.types:
        items = [narrowed for item in items if (narrowed := _of_types(item, selection.types))]
    if selection.tags and selection.tags_match == "any":
        items = [QueryItem(item.types, (*item.tags, tag)) for item in items for tag in selection.tags]
    elif selection.tags:
        items = [QueryItem(item.types, (*item.tags, *selection.tags)) for item in items]
    found = list(dict.fromkeys(items))
    return None if any(not item.types and not item.tags for item in found) else found


def _of_types(item: QueryItem, types: tuple[str, ...]) -> QueryItem | None:
    """Narrow the query item to the event types in `types`. Return None if it matches none of those types."""
    both = tuple(name for name in item.types if name in types) if item.types else types
    return QueryItem(both, item.tags) if both else None


def check_query(query: Any, limits: Limits, pointer: str = "query") -> Query:
    """Return the query with tuples in place of lists, and without repeated items. Raises InvalidRequest."""
    if not isinstance(query, Query):
        raise InvalidRequest(f"{pointer} must be a Query, not {type(query).__name__}", pointer=pointer)
    items = _sequence(query.items, f"{pointer}/items")
    if not 0 < len(items) <= limits.query_items:
        raise InvalidRequest(
            f"{pointer} has {len(items)} items, but must have 1 to {limits.query_items}",
            pointer=f"{pointer}/items",
        )
    checked = (_check_item(item, limits, f"{pointer}/items/{index}") for index, item in enumerate(items))
    return Query(tuple(dict.fromkeys(checked)))


def check_condition(condition: Any, limits: Limits, pointer: str = "/condition") -> Condition:
    """Check a condition and its query. Raises InvalidRequest."""
    if not isinstance(condition, Condition):
        raise InvalidRequest(
            f"{pointer} must be a Condition, not {type(condition).__name__}", pointer=pointer
        )
    after = condition.after
    if type(after) is not int or not 0 <= after <= MAX_VERSION:
        where = f"{pointer}/after"
        raise InvalidRequest(f"{where} must be a whole number from 0 to {MAX_VERSION}", pointer=where)
    return Condition(check_query(condition.query, limits, f"{pointer}/query"), after)


def check_filter(selection: Any, limits: Limits, pointer: str = "") -> EventFilter:
    """Return the filter with tuples in place of lists, and with times in microseconds. Raises InvalidRequest."""
    if not isinstance(selection, EventFilter):
        raise InvalidRequest(
            f"selection must be an EventFilter, not {type(selection).__name__}",
            pointer=pointer or "selection",
        )
    types, tags = _check_alternatives(selection.types, selection.tags, limits, pointer)
    if selection.tags_match not in ("any", "all"):
        raise InvalidRequest("tags_match must be 'any' or 'all'", pointer=f"{pointer}/tags_match")
    if type(selection.system) is not bool:
        raise InvalidRequest("`system` must be true or false", pointer=f"{pointer}/system")
    pattern = plain_text(selection.stream_pattern)
    if pattern is not None:
        check_text(pattern, limits.stream_id_bytes, f"{pointer}/stream_pattern")
    query = selection.query
    if query is not None:
        query = check_query(query, limits, f"{pointer}/query")
        if selection.tags_match == "any":
            _check_combinations(query, types, tags, limits, f"{pointer}/query")
    since, until = (
        None if value is None else parse_timestamp(value, f"{pointer}/{name}")
        for name, value in (("since", selection.since), ("until", selection.until))
    )
    return msgspec.structs.replace(
        selection,
        types=types,
        tags=tags,
        tags_match=plain_text(selection.tags_match),
        stream_pattern=pattern,
        system=selection.system or (pattern or "").startswith(SYSTEM_PREFIX),
        query=query,
        since=since,
        until=until,
    )


def _check_combinations(
    query: Query, types: Sequence[str], tags: Sequence[str], limits: Limits, pointer: str
) -> None:
    """Limit the size of the query that `items_of` makes, in which each item is repeated for each of `tags`."""
    size = len(tags) * sum(len(item.types or types) + len(item.tags) for item in query.items)
    if size > (most := 2 * limits.query_items * (limits.query_items + limits.tags_per_event)):
        raise InvalidRequest(
            f"the types and tags of the query, combined with any of {len(tags)} tags, make {size:,} searches, but "
            f"at most {most:,} are allowed: name fewer, or divide the query",
            pointer=pointer,
        )


def types_filter(types: Any, since: Any = None, until: Any = None) -> EventFilter:
    """The filter for `read_by_event_types`. Raises InvalidRequest if there are no types."""
    return EventFilter(types=_not_empty(types, "types"), since=since, until=until)


def batch(count: int | Mapping[str, Any] | None, after: int | None) -> tuple[int | None, int | None]:
    """Return the (after, count) arguments of a batch read. Raises InvalidRequest.

    `count` may be a number, or a mapping of options such as `{"after": 10, "count": 100}`.
    """
    if not isinstance(count, Mapping):
        return after, count
    options = dict(count)
    after = options.pop("after", after)
    counts = [options.pop(name) for name in ("count", "limit", "batch_size") if name in options]
    if options or len(counts) > 1:
        raise InvalidRequest(
            "the only options are 'after' and one size option: 'count', 'limit' or 'batch_size'",
            pointer="count",
        )
    return after, counts[0] if counts else DEFAULT_COUNT


def tags_filter(tags: Any, match: Any, since: Any = None, until: Any = None) -> EventFilter:
    """The filter for `read_by_tags`. Raises InvalidRequest if there are no tags."""
    if match not in ("any", "all"):
        raise InvalidRequest("`match` must be 'any' or 'all'", pointer="match")
    return EventFilter(tags=_not_empty(tags, "tags"), tags_match=match, since=since, until=until)


def query_filter(query: Any, since: Any = None, until: Any = None) -> EventFilter:
    """Return the filter that selects the events matching `query`. Raises InvalidRequest."""
    if not isinstance(query, Query):  # reject None too, which `EventFilter` would take to mean all events
        raise InvalidRequest(f"query must be a Query, not {type(query).__name__}", pointer="query")
    return EventFilter(query=query, since=since, until=until)


def _not_empty(texts: Any, pointer: str) -> tuple[Any, ...]:
    found = _sequence(texts, pointer)
    if not found:
        raise InvalidRequest(f"{pointer} must not be empty", pointer=pointer)
    return found


def _sequence(value: Any, pointer: str) -> tuple[Any, ...]:
    """A list or tuple as a tuple. A str is refused, because it would be read as a list of characters."""
    if not isinstance(value, (list, tuple)):
        raise InvalidRequest(f"{pointer} must be a list, not {type(value).__name__}", pointer=pointer)
    return tuple(value)


def _check_item(item: Any, limits: Limits, pointer: str) -> QueryItem:
    if not isinstance(item, QueryItem):
        raise InvalidRequest(f"{pointer} must be a QueryItem, not {type(item).__name__}", pointer=pointer)
    return QueryItem(*_check_alternatives(item.types, item.tags, limits, pointer))


def _check_alternatives(
    types: Any, tags: Any, limits: Limits, pointer: str
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    types = tuple(map(plain_text, _sequence(types, f"{pointer}/types")))
    tags = tuple(map(plain_text, _sequence(tags, f"{pointer}/tags")))
    if len(types) > limits.query_items:
        raise InvalidRequest(
            f"{len(types)} types were given, but at most {limits.query_items} are allowed",
            pointer=f"{pointer}/types",
        )
    for index, event_type in enumerate(types):
        check_event_type(event_type, limits, f"{pointer}/types/{index}")
    check_tags(tags, limits, f"{pointer}/tags")
    return types, tags


def _compile_item(item: QueryItem) -> Matches:
    parts: list[Matches] = []
    if item.types:
        parts.append(_any_type(item.types))
    if item.tags:
        parts.append(_all_tags(item.tags))
    return _all_of(parts)


def _any_of(parts: list[Matches]) -> Matches:
    if len(parts) == 1:
        return parts[0]
    return lambda stream_id, event_type, tags: any(part(stream_id, event_type, tags) for part in parts)


def _all_of(parts: list[Matches]) -> Matches:
    if not parts:
        return lambda _stream_id, _event_type, _tags: True
    if len(parts) == 1:
        return parts[0]
    if len(parts) == 2:
        first, second = parts
        return lambda stream_id, event_type, tags: (
            first(stream_id, event_type, tags) and second(stream_id, event_type, tags)
        )
    return lambda stream_id, event_type, tags: all(part(stream_id, event_type, tags) for part in parts)


def _is_not_system(stream_id: str, _event_type: str, _tags: Sequence[str]) -> bool:
    return not stream_id.startswith(SYSTEM_PREFIX)


def _any_type(types: Sequence[str]) -> Matches:
    wanted = frozenset(types)
    return lambda _stream_id, event_type, _tags: event_type in wanted


def _any_tag(tags: Sequence[str]) -> Matches:
    wanted = frozenset(tags)
    return lambda _stream_id, _event_type, tags: not wanted.isdisjoint(tags)


def _all_tags(tags: Sequence[str]) -> Matches:
    wanted = frozenset(tags)
    return lambda _stream_id, _event_type, tags: wanted.issubset(tags)


def _stream_pattern(pattern: str) -> Matches:
    matches = compile_wildcard(pattern)
    return lambda stream_id, _event_type, _tags: matches(stream_id)


def check_reached(position: int, head: int, pointer: str) -> None:
    """Raise InvalidRequest if the position is after `head`, the last position of the store."""
    if position > head:
        raise InvalidRequest(
            f"position {position} is beyond the store's last position, {head}. If it came from this store, the store "
            "has since been restored to an earlier state: read again from the beginning, or from a known position",
            pointer=pointer,
            head=head,
        )
