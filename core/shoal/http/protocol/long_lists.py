"""Refuses a JSON body with an overlong list or map before it is decoded, which would take 20 times its size.

A body may have any number of values in its payloads, because those stay bytes. All other values are counted.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from itertools import islice
from typing import Any, Final, Generic, TypeVar

import msgspec
from msgspec import Raw

from shoal.base.patterns import STRING_CONTENT, repeated
from shoal.errors import BodyTooLarge, InvalidRequest
from shoal.model.encoding.strict_json import check_containers
from shoal.store.common.checks import check_event_count
from shoal.types import Limits

E = TypeVar("E")

_VALUES_OF_EVENT: Final = 16
"""How many values an event brings at most, apart from its payloads and tags: its fields, and those of its stream."""
_OTHER_VALUES: Final = 20_000
"""Room for the lists that have fixed limits, such as the leases of an acknowledgement."""
_is_list: Final = re.compile(rb"\s*\[").match
_NOTHING: Final = Raw(b"")
_UP_TO_COMMA: Final = '[^",]*+' + repeated(f'"{STRING_CONTENT}"?[^",]*+') + r"(?:(,)|\Z)"


class _Counted(msgspec.Struct, gc=False):
    """An event of which nothing is kept."""


class _Event(msgspec.Struct, gc=False):
    data: Raw = _NOTHING
    metadata: Raw = _NOTHING
    tags: Raw = _NOTHING


class _Write(msgspec.Struct, Generic[E], gc=False):
    events: tuple[E, ...] = ()


class _Body(_Event, Generic[E]):
    """The outline of each body that has payloads. That of a snapshot has them at its top."""

    events: tuple[E, ...] = ()
    writes: tuple[_Write[E], ...] = ()


def most_values(limits: Limits) -> int:
    """Return a number of values that no valid body exceeds, apart from its events' payloads and tags."""
    query = limits.query_items * (limits.query_items + limits.tags_per_event + 2)
    return _VALUES_OF_EVENT * limits.events_per_append + query + limits.selector_bytes + _OTHER_VALUES


def check_values(raw: bytes, limits: Limits, in_events: int = 0) -> None:
    """Raise BodyTooLarge if the body has too many values. Its payloads and tags may add `in_events`."""
    if _has_more(raw, most_values(limits) + in_events):
        raise BodyTooLarge(
            f"the body has more than {most_values(limits):,} values, so one of its lists or maps is over its limit: "
            "send fewer items"
        )


def check_events(raw: bytes, limits: Limits, *, each: bool = True) -> None:
    """Like `check_values`, for a body with payloads.

    In a large body, it also refuses an event that is too large or has too many tags, unless `each` is false.
    """
    if len(raw) <= limits.event_bytes and raw.count(b",") < most_values(limits):
        return
    check_containers(raw)
    try:
        # Even empty events take memory, so their number is checked first.
        for pointer, count in _counts(_outline(raw, _Counted)):
            check_event_count(count, limits, pointer)
        body = _outline(raw, _Event)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        body = _Body()  # The validation of the body reports what is wrong with it.
    in_events = 0
    for pointer, event in _events(body, "" if _is_list(raw) else "/events"):
        if (refusal := _refusal(event, limits, pointer)) is None:
            in_events += min(bytes(event.tags).count(b","), limits.tags_per_event)
            in_events += bytes(event.data).count(b",") + bytes(event.metadata).count(b",")
        elif each:
            raise refusal
    check_values(raw, limits, in_events)


def _outline(raw: bytes, event: Any) -> _Body[Any]:
    found = msgspec.json.decode(raw, type=tuple[event, ...] | _Body[event])
    return _Body(events=found) if isinstance(found, tuple) else found


def _counts(body: _Body[Any]) -> tuple[tuple[str, int], ...]:
    return ("/events", len(body.events)), ("/writes", sum(len(write.events) for write in body.writes))


def _events(body: _Body[_Event], pointer: str) -> Iterator[tuple[str, _Event]]:
    yield "", body
    yield from ((f"{pointer}/{at}", event) for at, event in enumerate(body.events))
    for place, write in enumerate(body.writes):
        yield from ((f"/writes/{place}/events/{at}", event) for at, event in enumerate(write.events))


def _refusal(event: _Event, limits: Limits, pointer: str) -> InvalidRequest | None:
    if (size := len(event.data) + len(event.metadata)) > limits.event_bytes:
        return BodyTooLarge(
            f"data and metadata are too large: {size} bytes, but the limit is {limits.event_bytes}",
            pointer=f"{pointer}/data",
        )
    if _has_more(bytes(event.tags), max(1, limits.tags_per_event)):
        return InvalidRequest(
            f"an event has more than the {limits.tags_per_event} tags that are allowed",
            pointer=f"{pointer}/tags",
        )
    return None


def _has_more(raw: bytes, values: int) -> bool:
    """Whether a JSON text has more than so many values. Each but the first follows a comma outside the strings."""
    if raw.count(b",") < values:
        return False
    last = next(islice(_parts().finditer(raw), values - 1, None), None)
    return last is not None and last[1] is not None


@cache
def _parts() -> re.Pattern[bytes]:
    return re.compile(_UP_TO_COMMA.encode())
