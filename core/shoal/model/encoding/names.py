"""Validates stream ids, event types, tags and event ids.

Each check raises InvalidRequest on failure. Lengths are measured in UTF-8 bytes.
"""

from __future__ import annotations

from typing import Any, cast

from shoal.errors import InvalidRequest
from shoal.types import Limits

SYSTEM_PREFIX = "$"
"""Only the store itself writes to streams whose ids begin with this prefix."""
PRIVATE_PREFIX = "$\0"
"""The prefix of the stream ids under which the store saves internal data as snapshots.

Clients cannot use such ids, because every release refuses a NUL character in a client's ids.
"""
ERASURE_PREFIX = f"{PRIVATE_PREFIX}erasure/"
"""With a stream's id, the id of an empty snapshot which says that the stream's erasure includes the archives.

The erasures of earlier releases have none, because those promised to leave the archives alone.
"""
DEVICE_REPORTS = frozenset(
    f"device.{name}"
    for name in (
        *("booted", "crashed", "boot_error", "dropped", "gap", "rejected", "diverged", "conflict"),
        *("update_trying", "update_delayed", "update_failed", "update_refused", "updated"),
    )
)
"""The types of shoal's own events about a microcontroller. They do not prove that its sensor works."""

# The private documents that a salvage and a restore must understand, as they run without the features that write them.
ALARM_COLLECTION = "alarms"
CONNECTOR_COLLECTION = "connectors"
DEVICE_REGISTRY = "devices/registry"
COLLECTIONS = (ALARM_COLLECTION, CONNECTOR_COLLECTION)
"""The names of all private collections, whose items stand in numbered documents."""
WITH_CREDENTIALS = (*COLLECTIONS, DEVICE_REGISTRY)
"""If the name of a private document begins with one of these, its secrets are passwords or keys."""


def is_session(document: str) -> bool:
    """Return whether this names the private document of an MQTT input whose secret is its client id."""
    return document.removeprefix(PRIVATE_PREFIX).startswith("inputs/") and document.endswith("/session")


def check_stream_id(value: Any, limits: Limits, pointer: str = "stream_id") -> None:
    """Accept 1 to 512 bytes without NUL. Refuse `.` and `..`, which cannot be used in a URL path."""
    check_text(value, limits.stream_id_bytes, pointer)
    if value in {".", ".."}:
        raise InvalidRequest(
            f"{pointer} must not be {value!r}: it cannot be used in a URL path", pointer=pointer
        )


def check_writable_stream_id(value: Any, limits: Limits, pointer: str = "stream_id") -> None:
    """Validate like `check_stream_id`, and also refuse system streams, which only the store may write to."""
    check_stream_id(value, limits, pointer)
    if value.startswith(SYSTEM_PREFIX):
        raise InvalidRequest(
            f"{pointer} begins with {SYSTEM_PREFIX!r}: only the store writes to such streams", pointer=pointer
        )


def check_event_type(value: Any, limits: Limits, pointer: str = "event_type") -> None:
    """Accept 1 to 256 bytes without NUL."""
    if not is_ascii_name(value, limits.event_type_bytes):
        check_text(value, limits.event_type_bytes, pointer)


def check_event_id(value: Any, limits: Limits, pointer: str = "event_id") -> None:
    """Accept 1 to 128 bytes without NUL."""
    check_text(value, limits.event_id_bytes, pointer)


def check_tags(value: Any, limits: Limits, pointer: str = "tags") -> None:
    """Accept a list or tuple of at most 64 tags of 1 to 128 bytes without NUL. A tag may be repeated."""
    if not isinstance(value, (list, tuple)):
        raise InvalidRequest(f"{pointer} must be a list of str, not {type(value).__name__}", pointer=pointer)
    if len(value) > limits.tags_per_event:
        raise InvalidRequest(
            f"{pointer} has {len(value)} tags, but at most {limits.tags_per_event} are allowed",
            pointer=pointer,
        )
    for index, tag in enumerate(value):
        # Do a quick check first, to avoid building the error's JSON pointer for each valid tag.
        if not is_ascii_name(tag, limits.tag_bytes):
            check_text(tag, limits.tag_bytes, f"{pointer}/{index}")


def check_text(value: Any, max_bytes: int, pointer: str) -> None:
    """Accept a str of 1 to `max_bytes` bytes of UTF-8 without NUL."""
    if is_ascii_name(value, max_bytes):
        return
    if type(value) is not str:
        raise InvalidRequest(f"{pointer} must be a str, not {type(value).__name__}", pointer=pointer)
    size = _utf8_bytes(value, max_bytes, pointer)
    if not size:
        raise InvalidRequest(f"{pointer} must not be empty", pointer=pointer)
    if size > max_bytes:
        raise InvalidRequest(
            f"{pointer} has {size} bytes, but at most {max_bytes} are allowed", pointer=pointer
        )
    if "\0" in value:
        raise InvalidRequest(f"{pointer} must not contain a NUL character", pointer=pointer)


def is_ascii_name(value: Any, max_bytes: int) -> bool:
    """Whether `value` is a valid ASCII name. A fast path for `check_text`, which also accepts non-ASCII names."""
    return type(value) is str and value.isascii() and 0 < len(value) <= max_bytes and "\0" not in value


def _utf8_bytes(value: str, max_bytes: int, pointer: str) -> int:
    if len(value) > max_bytes:  # too long in any case, so avoid encoding a possibly huge string
        return len(value)
    try:
        return len(value.encode())
    except UnicodeEncodeError:
        raise InvalidRequest(
            f"{pointer} contains a lone surrogate, which is not valid UTF-8", pointer=pointer
        ) from None


def check_subscription_name(value: Any, limits: Limits) -> str:
    """Accept 1 to 128 bytes without NUL. Refuse `.` and `..`, which do not work in a URL. Raises InvalidRequest."""
    check_text(value, limits.subscription_name_bytes, "name")
    if value in {".", ".."}:
        raise InvalidRequest(f"name must not be {value!r}: it cannot be used in a URL path", pointer="name")
    return cast("str", value)
