"""Strict JSON validation, which accepts only documents that every JSON parser decodes to the same value.

msgspec's decoder already enforces RFC 8259. This module adds limits on depth and size, and refuses repeated keys.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.encoding.cbor import MAX_CONTAINERS
from shoal.types import Limits

_CONTAINERS = frozenset({dict, list})
_SCALARS = frozenset({str, int, float, bool, type(None)})
_PIECE_BYTES = 256 * 1024
_PIECE_MEMBERS = 512
_CUTS_TRIED = 8
_decode = msgspec.json.Decoder().decode
_split_document = msgspec.json.Decoder(msgspec.Raw).decode
_split_array = msgspec.json.Decoder(list[msgspec.Raw]).decode
_split_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_begins_with_container = re.compile(rb"\[\s*+[\[{]").match
_commas = re.compile(rb",").finditer


def check_json(raw: bytes, limits: Limits, pointer: str = "") -> Any:
    """Decode one complete JSON document strictly, in linear time. Raises only InvalidRequest.

    Refuses invalid UTF-8, lone surrogates, non-finite or overlong numbers, repeated keys, nesting deeper than
    `limits.depth`, and more than `MAX_CONTAINERS` opening brackets.
    """
    return _check(raw, limits, pointer, _decode_whole)


def validate_json(raw: bytes, limits: Limits) -> None:
    """Like `check_json`, but without a result. A large document is decoded in pieces, which takes far less memory."""
    _check(raw, limits, "", _decode_whole if len(raw) <= _PIECE_BYTES else _decode_pieces)


def _decode_whole(raw: bytes, depth: int) -> tuple[Any, int]:
    """Return the decoded value, and the result of `_count_keys` for it."""
    value = _decode(raw)
    if type(value) is dict and depth > 0 and _SCALARS.issuperset(map(type, value.values())):  # most readings
        return value, len(value)
    return value, _count_keys(value, depth)


def _decode_pieces(raw: bytes, depth: int) -> tuple[None, int]:
    total = 0
    for keys in _keys_of_pieces(memoryview(_split_document(raw)), depth):
        if keys < 0:
            return None, keys
        total += keys
    return None, total


def _keys_of_pieces(raw: memoryview, depth: int) -> Iterator[int]:
    """Decode a value whose syntax is valid, and yield the result of `_count_keys` for each piece."""
    if len(raw) <= _PIECE_BYTES or raw[0] not in b"[{":
        yield _count_keys(_decode(raw), depth)
    elif depth <= 0:
        yield -1
    elif raw[0] in b"{":
        members = list(_split_object(raw).values())
        yield len(members)
        yield from _keys_of_members(members, depth)
    elif _begins_with_container(raw):
        yield from _keys_of_members(_split_array(raw), depth)
    else:  # Splitting an array of numbers or strings into its members would take more memory than decoding it.
        start = 1
        while start < len(raw):
            keys, start = _keys_of_run(raw, start, depth)
            yield keys


def _keys_of_run(array: memoryview, start: int, depth: int) -> tuple[int, int]:
    """Decode some members of an array, from the offset `start`. Return their keys, and the next offset."""
    for comma in islice(_commas(array, start + _PIECE_BYTES), _CUTS_TRIED):
        # Decoding fails if the comma is inside a member. Any other error occurs again below.
        with suppress(msgspec.MsgspecError):
            return _count_keys(_decode(b"[%b]" % bytes(array[start : comma.start()])), depth), comma.end()
    return _count_keys(_decode(b"[" + array[start:]), depth), len(array)


def _keys_of_members(members: list[msgspec.Raw], depth: int) -> Iterator[int]:
    """Like `_keys_of_pieces`, for the members of a container that may have `depth` levels."""
    for start in range(0, len(members), _PIECE_MEMBERS):
        some = members[start : start + _PIECE_MEMBERS]
        if sum(map(len, some)) <= _PIECE_BYTES:
            yield _count_keys(_decode(b"[%b]" % b",".join(some)), depth)
        else:
            for member in some:
                yield from _keys_of_pieces(memoryview(member), depth - 1)


def check_containers(raw: bytes, pointer: str = "") -> None:
    """Raise InvalidRequest if the document has more than `MAX_CONTAINERS` opening brackets."""
    if len(raw) > MAX_CONTAINERS and raw.count(b"{") + raw.count(b"[") > MAX_CONTAINERS:
        raise _refusal(f"more than {MAX_CONTAINERS:,} objects and arrays", pointer)


def _check(raw: bytes, limits: Limits, pointer: str, decode: Callable[[bytes, int], tuple[Any, int]]) -> Any:
    check_containers(raw, pointer)
    if not raw:
        raise _refusal("there is nothing to parse: send at least {}", pointer)
    try:
        value, keys = decode(raw, limits.depth)
    except RecursionError:
        raise _refusal("nested too deeply", pointer) from None
    except msgspec.MsgspecError as error:
        raise _refusal("not UTF-8" if "UTF-8" in str(error) else str(error), pointer) from None
    if keys < 0:
        raise _refusal("nested too deeply", pointer)
    # Decoding keeps only one of two equal keys, and each key in the text has a colon. So if the decoded keys account
    # for all colons that could follow a key, none was repeated, and the slow check is not needed.
    if keys != raw.count(b":") and keys != _most_keys(raw):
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
    return sum(map(raw.count, (b'":', b" :", b"\t:", b"\n:", b"\r:")))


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

    # The numbers are not needed, and `len` replaces each with an object that exists already.
    try:
        json.loads(raw.decode(), object_pairs_hook=check, parse_float=len, parse_int=len)
    # Decoding in pieces skips the first value of a repeated key, so that value has not been checked.
    except (UnicodeDecodeError, RecursionError):
        raise _refusal("a key occurs twice in one object", pointer) from None
