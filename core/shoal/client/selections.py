"""Converts stream ids, event filters and time ranges into URL paths, query parameters and `Query` objects."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

from shoal.base.text import plain_text
from shoal.errors import InvalidRequest
from shoal.model.encoding.names import check_stream_id
from shoal.model.time.timestamps import as_sent, parse_timestamp
from shoal.store.common.checks import UNLIMITED as UNLIMITED  # noqa: PLC0414 - a deliberate re-export
from shoal.types import EventFilter, Moment, Query, QueryItem


def stream_path(stream_id: str) -> str:
    """Return the URL path of a stream. Raises InvalidRequest."""
    return f"/streams/{path_segment(stream_id, 'stream_id')}"


def path_segment(name: Any, pointer: str = "name") -> str:
    """Percent-encode an id or a name for a URL path. Raises InvalidRequest if a path cannot contain it."""
    name = plain_text(name)
    check_stream_id(name, UNLIMITED, pointer)
    return quote(name, safe="")


def id_segment(value: Any, pointer: str) -> str:
    """Like `path_segment`, for the id of an event or a correlation, which may also be `.` or `..`."""
    return value.replace(".", "%2E") if value in (".", "..") else path_segment(value, pointer)


def require_int(value: Any, pointer: str) -> int:
    """Return `value` if it is an int, and otherwise raise InvalidRequest. The range is left to the node to check."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise InvalidRequest(f"{pointer} must be an int, not {type(value).__name__}", pointer=pointer)
    return int(value)


def fits_parameters(selection: EventFilter) -> bool:
    """Return whether the filter fits into URL parameters: it has no `Query`, and no comma in a type or tag."""
    return selection.query is None and not any("," in text for text in (*selection.types, *selection.tags))


def filter_params(selection: EventFilter) -> dict[str, str]:
    """Convert a filter to URL parameters. First check with `fits_parameters` that the filter can be converted."""
    params: dict[str, str] = {}
    if selection.types:
        params["types"] = ",".join(selection.types)
    if selection.tags:
        params |= {"tags": ",".join(selection.tags), "tags_match": selection.tags_match}
    if selection.stream_pattern is not None:
        params["stream_pattern"] = selection.stream_pattern
    if selection.system:
        params["system"] = "true"
    return params | time_params(selection.since, selection.until)


def time_params(since: Moment | None, until: Moment | None) -> dict[str, str]:
    """The query parameters for a time range. Raises InvalidRequest."""
    given = {"since": since, "until": until}
    return {
        name: str(as_sent(parse_timestamp(value, name))) for name, value in given.items() if value is not None
    }


def as_query(selection: EventFilter) -> tuple[Query, dict[str, Any]]:
    """Return the query and the further fields of a request body that select the types and tags of `selection`."""
    if selection.query is None:
        return Query(_items(selection)), {}
    if not (selection.types or selection.tags):
        return selection.query, {}
    return selection.query, {
        "types": selection.types,
        "tags": selection.tags,
        "tags_match": selection.tags_match,
    }


def _items(selection: EventFilter) -> tuple[QueryItem, ...]:
    if selection.tags_match == "any" and selection.tags:
        return tuple(QueryItem(selection.types, (tag,)) for tag in selection.tags)
    return (QueryItem(selection.types, selection.tags),)
