"""Argument checks that the local store, the client and the HTTP layer share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypeVar, get_args

from shoal.base.text import plain_text
from shoal.errors import BodyTooLarge, InvalidRequest
from shoal.model.encoding.names import check_stream_id, check_text
from shoal.types import ANY_VERSION, MAX_VERSION, NO_STREAM, STREAM_EXISTS, Appended, Consistency, Limits

V = TypeVar("V")

_CONSISTENCIES: tuple[str, ...] = get_args(Consistency)
_HISTORY_CHARACTERS = 1_024
DISTINCT_TAGS = 100_000

UNLIMITED = Limits(
    body_bytes=2**31,
    event_bytes=2**31,
    events_per_append=2**31,
    stream_id_bytes=2**16,
    event_type_bytes=2**16,
    event_id_bytes=2**16,
    tags_per_event=2**16,
    tag_bytes=2**16,
    depth=512,
    query_items=2**31,
    writes_per_append=2**31,
)
"""Very high limits for client-side validation. The client does not know the real ones, which the node enforces."""


def check_expected_version(value: Any) -> None:
    """Raise InvalidRequest unless `value` is NO_STREAM, ANY_VERSION, STREAM_EXISTS or an exact version."""
    if type(value) is not int or (value < 0 and value not in (NO_STREAM, ANY_VERSION, STREAM_EXISTS)):
        raise InvalidRequest(
            "expected_version must be -1 (no stream), -2 (any), -4 (stream exists) or a version",
            pointer="expected_version",
        )
    if value > MAX_VERSION:
        raise InvalidRequest(f"expected_version must be at most {MAX_VERSION}", pointer="expected_version")


def check_event_count(count: int, limits: Limits, pointer: str) -> None:
    """Raise BodyTooLarge if one append has too many events."""
    if count > limits.events_per_append:
        raise BodyTooLarge(
            f"the append has {count} events, but the limit is {limits.events_per_append}", pointer=pointer
        )


def check_distinct_tags(tags_of_events: Iterable[Sequence[str]], limits: Limits) -> None:
    """Raise BodyTooLarge if an append has too many different tags, each of which needs rows of its own."""
    most = max(DISTINCT_TAGS, 10 * limits.events_per_append)
    seen: set[str] = set()
    for tags in tags_of_events:
        seen.update(tags)
        if len(seen) > most:
            raise BodyTooLarge(
                f"the append has more than {most:,} different tags: send its events in several appends",
                pointer="/events",
            )


def check_writes(stream_ids: Sequence[str], event_count: int, limits: Limits) -> None:
    """Raise InvalidRequest unless a multi-stream append is within the limits and names each stream once."""
    if not stream_ids:
        raise InvalidRequest("an append needs at least one write, but `writes` is empty", pointer="/writes")
    if len(stream_ids) > limits.writes_per_append:
        raise BodyTooLarge(
            f"the append has {len(stream_ids)} writes, but the limit is {limits.writes_per_append}",
            pointer="/writes",
        )
    check_event_count(event_count, limits, "/writes")
    seen: set[str] = set()
    for index, stream_id in enumerate(stream_ids):
        if type(stream_id) is not str:  # it may not even be hashable
            check_stream_id(stream_id, limits, f"/writes/{index}/stream_id")
        if stream_id in seen:
            raise InvalidRequest(
                f"stream {stream_id!r} appears in two writes: merge them",
                pointer=f"/writes/{index}/stream_id",
            )
        seen.add(stream_id)


def check_range(name: str, value: Any, low: int, high: int) -> None:
    """Refuse a number that is out of range. `name` is the name of the parameter. Raises InvalidRequest."""
    if type(value) is not int or not low <= value <= high:
        raise InvalidRequest(f"{name} must be a whole number from {low} to {high}", pointer=name)


def check_flag(name: str, value: object) -> None:
    """Refuse anything but a bool, because a string such as "false" would count as true. Raises InvalidRequest."""
    if type(value) is not bool:
        raise InvalidRequest(f"{name} must be True or False, not {value!r:.40}", pointer=name)


def flag(name: str, value: object) -> bool:
    """Convert an argument to a bool. Unlike `check_flag`, accept 0, 1 and None, for backward compatibility."""
    if value not in (0, 1, None):
        check_flag(name, value)
    return bool(value)


def removal_flags(require_snapshot: object, force: object, dry_run: object) -> tuple[bool, bool, bool]:
    """Validate the flags of a scavenge request, and return them as bools.

    None selects a flag's safe default, which is True for `require_snapshot` and False for the others.
    """
    protected = require_snapshot is None or flag("require_snapshot", require_snapshot)
    return protected, flag("force", force), flag("dry_run", dry_run)


def check_consistency(value: object) -> None:
    """Raise InvalidRequest unless `value` is None or a consistency level."""
    if value is not None and value not in _CONSISTENCIES:
        raise InvalidRequest(
            f"consistency must be {', '.join(_CONSISTENCIES[:-1])} or {_CONSISTENCIES[-1]}",
            pointer="consistency",
        )


def check_history(value: object) -> None:
    """Raise InvalidRequest unless `value` could be a store's history id, and passes through a header unchanged."""
    if not (
        isinstance(value, str)
        and len(value) <= _HISTORY_CHARACTERS
        and value.isprintable()
        and value == value.strip()
    ):
        raise InvalidRequest(
            f"history must be a value of `store.history`, not {value!r:.60}", pointer="history"
        )


def check_stream_texts(limits: Limits, **texts: object) -> None:
    """Raise InvalidRequest unless each value is None or valid text within the length limit of a stream id."""
    for name, value in texts.items():
        if value is not None:
            check_text(value, limits.stream_id_bytes, name)


def page_size(name: str, requested: Any, limits: Limits) -> int:
    """Return `requested`, capped at the node's page limit. Raises InvalidRequest unless it is a positive integer."""
    check_range(name, requested, 1, MAX_VERSION)
    return min(int(requested), limits.page_events)


def check_each(values: Any, kind: type | tuple[type, ...], pointer: str) -> None:
    """Raise InvalidRequest unless `values` is a list or tuple whose items are all instances of `kind`."""
    if not isinstance(values, (list, tuple)):
        raise InvalidRequest(f"{pointer} must be a list, not {type(values).__name__}", pointer=pointer)
    for index, value in enumerate(values):
        if not isinstance(value, kind):
            where = f"{pointer}/{index}"
            wanted = " or ".join(each.__name__ for each in (kind if isinstance(kind, tuple) else (kind,)))
            raise InvalidRequest(f"{where} must be a {wanted}, not {type(value).__name__}", pointer=where)


def check_events(events: Any, limits: Limits) -> None:
    """Raise InvalidRequest unless `events` is a list or tuple of (stream id, version) pairs."""
    check_each(events, (list, tuple), "/events")
    for index, event in enumerate(events):
        where = f"/events/{index}"
        if len(event) != 2:
            raise InvalidRequest(f"{where} must be a stream id and a version", pointer=where)
        stream_id, version = event
        check_stream_id(plain_text(stream_id), limits, where)
        check_range(where, plain_version(version), 0, MAX_VERSION)


def is_backward(direction: Any) -> bool:
    """Whether the direction is backward. Raises InvalidRequest unless it is forward or backward."""
    if direction not in ("forward", "backward"):
        raise InvalidRequest("direction must be forward or backward", pointer="direction")
    return bool(direction == "backward")


def plain_version(value: V) -> V | int:
    """Convert an `Appended` result or an IntEnum to a plain int. Return any other value unchanged."""
    if isinstance(value, Appended):
        return value.version
    return int(value) if isinstance(value, int) and not isinstance(value, bool) else value


MAX_BUSY_STREAMS = 256
"""A consumer's pool of workers can be busy with one stream for each worker. This is the size of the largest pool."""


def check_busy_streams(streams: object) -> None:
    """Raise InvalidRequest unless `streams` is a list of stream ids."""
    # A pull names the streams that its consumer is still working on, so that their events are left for a later pull.
    if not isinstance(streams, list | tuple) or len(streams) > MAX_BUSY_STREAMS:
        raise InvalidRequest(
            f"busy_streams must be a list of up to {MAX_BUSY_STREAMS} stream ids", pointer="busy_streams"
        )
    check_each(streams, str, "busy_streams")
