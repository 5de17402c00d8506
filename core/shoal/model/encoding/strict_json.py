"""Strict JSON validation, which accepts only documents that every JSON parser decodes to the same value.

msgspec's decoder already enforces RFC 8259. This module adds limits on depth and size, and refuses repeated keys.
"""

from __future__ import annotations

import json
from typing import Any

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.encoding.cbor import MAX_CONTAINERS
from shoal.types import Limits

_CONTAINERS = frozenset({dict, list})
_SCALARS = frozenset({str, int, float, bool, type(None)})
_decode = msgspec.json.Decoder().decode


def check_json(raw: bytes, limits: Limits, pointer: str = "") -> Any:
    """Decode one complete JSON document strictly, in linear time. Raises only InvalidRequest.

    Refuses invalid UTF-8, lone surrogates, non-finite or overlong numbers, repeated keys, nesting deeper than
    `limits.depth`, and more than `MAX_CONTAINERS` opening brackets.
    """
    if raw.count(b"{") + raw.count(b"[") > MAX_CONTAINERS:
        raise _refusal(f"more than {MAX_CONTAINERS:,} objects and arrays", pointer)
    if not raw:
        raise _refusal("there is nothing to parse: send at least {}", pointer)
    try:
        value = _decode(raw)
    except RecursionError:
        raise _refusal("nested too deeply", pointer) from None
    except UnicodeDecodeError:
        raise _refusal("not UTF-8", pointer) from None
    except msgspec.MsgspecError as error:
        raise _refusal(str(error), pointer) from None
    keys = _count_keys(value, limits.depth)
    if keys < 0:
        raise _refusal("nested too deeply", pointer)
    if keys != _most_keys(raw):
        _refuse_repeated_keys(raw, pointer)
    return value


def _refusal(reason: str, pointer: str) -> InvalidRequest:
    return InvalidRequest(f"not acceptable as JSON: {reason}", pointer=pointer)


def _count_keys(value: Any, depth: int) -> int:
    """The number of members in all objects of `value`, or -1 if it is nested deeper than `depth`."""
    keys = 0
    level = [value] if type(value) in _CONTAINERS else []
    while level:
        if depth <= 0:
            return -1
        depth -= 1
        below: list[Any] = []
        for container in level:
            members = container
            if type(container) is dict:
                keys += len(container)
                members = container.values()
            if not _SCALARS.issuperset(map(type, members)):
                below += [member for member in members if type(member) in _CONTAINERS]
        level = below
    return keys


def _most_keys(raw: bytes) -> int:
    """Return an upper bound for the number of keys in `raw`: the count of colons that follow a quote or white space."""
    most = raw.count(b'":')
    if most == raw.count(b":"):
        return most
    return most + raw.count(b" :") + raw.count(b"\t:") + raw.count(b"\n:") + raw.count(b"\r:")


def _refuse_repeated_keys(raw: bytes, pointer: str) -> None:
    """Parse the document again, and refuse any object with a repeated key. This check is exact but slow."""

    def check(pairs: list[tuple[str, Any]]) -> None:
        names = [name for name, _ in pairs]
        if len(names) == len(set(names)):
            return
        seen: set[str] = set()
        for name in names:
            if name in seen:
                raise _refusal(f"the key {name[:80]!r} occurs twice in one object", pointer)
            seen.add(name)

    json.loads(raw.decode(), object_pairs_hook=check)
