"""Encodes Python values for storage as JSON, as CBOR (if they contain bytes), or as raw bytes."""

# A *record* is an instance of a dataclass or a Struct, and a *model* is one of pydantic. A `pointer` is the JSON
# pointer of a value, with which an error names its place.

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from itertools import chain
from math import isfinite
from typing import Any

import msgspec

from shoal.base.decimals import as_double
from shoal.base.decimals import exact_value as exact_value  # noqa: PLC0414 - the counterpart of encode_value
from shoal.base.decimals import read_number as read_number  # noqa: PLC0414 - a deliberate re-export
from shoal.base.tagged import Overwrite, Sum
from shoal.errors import InvalidRequest
from shoal.model.encoding.cbor import GREATEST_INTEGER, LEAST_INTEGER, MAX_CONTAINERS, MAX_DIGITS
from shoal.model.encoding.records import (
    dump_model,
    is_record,
    members_of,
    refusal,
    scalar_in_model,
    scalar_of,
)
from shoal.model.encoding.strict_json import check_json
from shoal.pydantic_models import ADVICE, is_like_model, is_model
from shoal.types import BINARY, CBOR, Limits, Metadata

flatten = chain.from_iterable

BYTES = (bytes, bytearray, memoryview)
"""The types that are accepted as bytes."""

OnTyped = Callable[[Any, bytes, str], object]
"""Gets each outermost dataclass, model or Struct in a value, with its JSON and its pointer."""

_TEXT = frozenset({str})
_EXACT = frozenset({str, int, bool, type(None)})
"""The types that msgspec writes faithfully. A float is not among them, because NaN would become null."""
_FLAT = _EXACT | {float}
_CONTAINERS = frozenset({dict, list, tuple})
_unreadable = re.compile(rb"-[0-9]{%d}" % MAX_DIGITS).search
"""Finds a negative number of `MAX_DIGITS` digits.

Python can write such a number, but the JSON reader refuses it, because the reader counts the sign as a digit.
"""
_UNREADABLE = "a number has more digits than can be read back"
_SURROGATE = "a str contains a lone surrogate, which is not valid UTF-8"
_DICT = frozenset({dict})
_encode = msgspec.json.Encoder(decimal_format="number").encode
_encode_lines = msgspec.json.Encoder().encode_lines
_members = dict.values
_null = re.compile(b"null").search  # a regex search is a third faster than `b"null" in raw`


def encode_value(
    value: Any, limits: Limits, pointer: str = "", on_typed: OnTyped | None = None
) -> tuple[bytes, str | None]:
    """Encode a Python value. Return the bytes to store and their content type, where None means JSON.

    `bytes` are stored unchanged. A value that contains `bytes` is stored as CBOR. The accepted types are None, bool,
    int, float, Decimal, str, bytes, list, tuple, mappings with str keys, Sum, Overwrite, numpy's numbers and booleans,
    dataclasses, Structs and pydantic models. The last three become JSON, whatever they contain. `msgspec.Raw` is taken
    as already encoded JSON, and its numbers keep all their digits.
    """
    if (
        type(value) is dict
        and _FLAT.issuperset(map(type, value.values()))
        and _TEXT.issuperset(map(type, value))
    ):
        raw = _encode_json(value, limits, pointer)
        # NaN and the infinities are written as null, so JSON without a null needs no check of its numbers.
        if not _null(raw) or _all_finite(value.values()):
            return raw, None
    if isinstance(value, BYTES):
        return bytes(value), BINARY
    if isinstance(value, msgspec.Raw):
        check_json(bytes(value), limits, pointer)
        return bytes(value), None
    if _is_plain(value, limits.depth):
        return _encode_json(value, limits, pointer), None
    return _encode_rich(value, limits, pointer, on_typed)


def plain_number(written: Decimal) -> float | Decimal:
    """Normalise a number to a float if that is exact, otherwise to an int or a Decimal without trailing zeros."""
    number = as_double(written)
    if type(number) is float:
        return number
    sign, digits, exponent = written.as_tuple()
    kept = len("".join(map(str, digits)).rstrip("0"))
    exponent = int(exponent) + len(digits) - kept
    return int(written) if exponent >= 0 else Decimal((sign, digits[:kept], exponent))


def encode_flat(values: list[Any], max_bytes: int) -> list[bytes] | None:
    """Encode dicts of scalars as JSON, faster than `encode_value`.

    Return None if any value is not such a dict, or exceeds `max_bytes`.
    """
    keys: Iterable[Any]
    members: Iterable[Any]
    if len(values) == 1 and type(values[0]) is dict:
        keys = values[0]
        members = values[0].values()
    elif _DICT.issuperset(map(type, values)):
        keys = flatten(values)
        members = [*flatten(map(_members, values))]
    else:
        return None
    if not (_FLAT.issuperset(map(type, members)) and _TEXT.issuperset(map(type, keys))):
        return None
    try:
        lines = _encode_lines(values)
    except ValueError:  # a lone surrogate or an oversized int; the caller falls back to `encode_value`
        return None
    if _null(lines) and not _all_finite(members):
        return None
    encoded = lines.split(b"\n")  # safe, because JSON escapes line breaks inside strings
    # The last line ends with a line break too, which leaves an empty item.
    encoded.pop()
    longest = len(lines) - 1 if len(values) <= 1 else max(map(len, encoded))
    return None if longest > max_bytes or (longest > MAX_DIGITS and _unreadable(lines)) else encoded


def _all_finite(members: Iterable[Any]) -> bool:
    """Whether all numbers are finite. msgspec would write NaN and the infinities as null."""
    return all(isfinite(member) for member in members if type(member) is float)


def encode_metadata(
    metadata: Metadata | None, limits: Limits, pointer: str = "/metadata", on_typed: OnTyped | None = None
) -> tuple[bytes | None, str | None]:
    """Encode metadata, and return (bytes, content type). Return (None, None) if the metadata is missing or empty."""
    if metadata is None:
        return None, None
    if isinstance(metadata, msgspec.Raw):
        members = check_json(bytes(metadata), limits, pointer)
        if not isinstance(members, dict):
            raise InvalidRequest("metadata must be a JSON object", pointer=pointer)
        return (bytes(metadata), None) if members else (None, None)
    if isinstance(metadata, (dict, Mapping)):
        return encode_value(metadata, limits, pointer, on_typed) if metadata else (None, None)
    if is_record(metadata) or is_model(type(metadata)):
        raw, content_type = encode_value(metadata, limits, pointer, on_typed)
        if raw.startswith(b"{"):
            return (None, None) if raw == b"{}" else (raw, content_type)
    kind = type(metadata)
    raise InvalidRequest(
        f"metadata must be a mapping, or a dataclass, model or Struct with named fields, not {kind.__name__}"
        + (f": {ADVICE}" if is_like_model(kind) and not is_model(kind) else ""),
        pointer=pointer,
    )


def _encode_json(value: Any, limits: Limits, pointer: str) -> bytes:
    try:
        raw = _encode(value)
        if len(raw) > MAX_DIGITS and _unreadable(raw):
            # Raises if a JSON number has too many digits; digits in a string are fine.
            msgspec.json.decode(raw)
    except UnicodeEncodeError:
        reason = _SURROGATE
    except ValueError:
        reason = _UNREADABLE
    except RecursionError:
        reason = "nested too deeply"
    else:
        return raw
    try:
        with suppress(RecursionError):
            # The error of msgspec does not name the field. Run the slow conversion only for its error, which does.
            _Plain().of(value, limits.depth, pointer)
    except InvalidRequest as error:
        # Programs may compare `pointer`, which has always been that of the whole value here.
        raise InvalidRequest(error.detail, pointer=pointer) from None
    raise refusal(reason, pointer)


def _is_plain(value: Any, depth: int) -> bool:
    """Return whether msgspec encodes the value correctly without conversion.

    It would turn NaN into null, for example.
    """
    if type(value) in _EXACT:
        return True
    level: list[Any] = [[value]]
    while level:
        below: list[Any] = []
        for container in level:
            members: Any = container
            if type(container) is dict:
                members = container.values()
                if not _TEXT.issuperset(map(type, container)):
                    return False
            for member in members:
                kind = type(member)
                if kind in _CONTAINERS:
                    below.append(member)
                    # Limit the size of `below`. It would double at every nesting level if a container held two
                    # references to itself.
                    if len(below) > MAX_CONTAINERS:
                        return False
                elif kind not in _EXACT and not (kind is float and isfinite(member)):
                    return False
        if below and depth <= 0:
            return False
        depth -= 1
        level = below
    return True


def _encode_rich(
    value: Any, limits: Limits, pointer: str, on_typed: OnTyped | None
) -> tuple[bytes, str | None]:
    """Convert the value to plain types and encode it. This slow path reports the exact cause and place of errors."""
    plain = _Plain()
    try:
        value = plain.of(value, limits.depth, pointer)
    except RecursionError:
        raise refusal("nested too deeply", pointer) from None
    if on_typed is not None:
        for instance, converted, place in plain.instances:
            raw = _encode_json(converted, limits, pointer)
            on_typed(instance, raw, place)
            if converted is value:
                return raw, None
    if not plain.binary:
        return _encode_json(value, limits, pointer), None
    import cbor2  # imported late, because it is rarely needed and would take memory in an idle node

    return cbor2.dumps(value, canonical=True), CBOR


class _Plain:
    """Converts a value into dict, list, str, int, float, Decimal, bool, None and bytes, or refuses it.

    `typed` is true inside a dataclass, model or Struct. Only there are times, UUIDs and the like accepted, because only
    a declared type can turn their JSON back into what was appended.
    """

    def __init__(self) -> None:
        self.binary = False
        """Whether the result contains bytes, and so must be stored as CBOR."""
        self.instances: list[tuple[Any, Any, str]] = []
        """Each outermost dataclass, model or Struct, with its converted value and its pointer."""
        self._containers = 0
        self._in_model = False

    def of(self, value: Any, depth: int, pointer: str, typed: bool = False) -> Any:  # noqa: FBT001, FBT002
        # Whatever does not return from this block is a sequence, a mapping or a set, and is converted below.
        if type(value) not in _CONTAINERS:
            if value is None or isinstance(value, bool):
                return value
            if isinstance(value, (str, int, float, Decimal)):
                return _scalar(value, pointer)
            if isinstance(value, BYTES) and not typed:
                self.binary = True
                return bytes(value)
            if isinstance(value, (Sum, Overwrite)):
                value = {"$sum" if isinstance(value, Sum) else "$overwrite": value.value}
            elif not isinstance(value, (list, tuple, Mapping)):
                if typed and is_record(value):
                    value = members_of(value)
                elif not (typed and isinstance(value, (set, frozenset))):
                    return self._other(value, depth, pointer, typed=typed)
        self._containers += 1
        if depth <= 0 or self._containers > MAX_CONTAINERS:
            raise refusal("the value is nested too deeply, or is contained in itself", pointer[:200])
        ordered = isinstance(value, (list, tuple))
        if not ordered and isinstance(value, (dict, Mapping)):  # the test for dict is much faster
            return self._mapping(value, depth, pointer, typed)
        items = [self.of(item, depth - 1, f"{pointer}/{index}", typed) for index, item in enumerate(value)]
        return items if ordered else _sorted(items)

    def _other(self, value: Any, depth: int, pointer: str, *, typed: bool) -> Any:
        # This is an outermost record or model. Convert it again with `typed` set, and keep it for `on_typed`.
        if not typed and (is_record(value) or is_model(type(value))):
            self.instances.append((value, self.of(value, depth, pointer, typed=True), pointer))
            return self.instances[-1][1]
        # This is a scalar such as a time or a UUID. Inside a model, pydantic's further types are accepted too.
        if not is_model(type(value)):
            plain = (
                scalar_in_model(value, pointer) if self._in_model else scalar_of(value, pointer, typed=typed)
            )
            return self.of(plain, depth, pointer, typed)
        # This is a model, which may itself be inside another.
        was_in_model, self._in_model = self._in_model, True
        plain = self.of(dump_model(value, pointer), depth, pointer, typed=True)
        self._in_model = was_in_model
        return plain

    def _mapping(self, value: Mapping[Any, Any], depth: int, pointer: str, typed: bool) -> dict[str, Any]:  # noqa: FBT001
        members: dict[str, Any] = {}
        for key, member in value.items():
            if isinstance(key, str):
                name = _plain_text(key, pointer)
            elif typed:
                name = self._typed_key(key, depth, pointer)
            else:
                raise refusal(f"the key {key!r:.80} must be a str", pointer)
            if typed and name in members:
                raise refusal(f"two keys would both be stored as {name!r:.80}", pointer)
            members[name] = self.of(member, depth - 1, f"{pointer}/{escape_key(name)}", typed)
        return members

    def _typed_key(self, key: Any, depth: int, pointer: str) -> str:
        plain = self.of(key, depth, pointer, typed=True)
        if type(plain) not in {str, int, float, Decimal}:
            raise refusal(f"the key {key!r:.80} must be a str, a number, a time, a UUID or an enum", pointer)
        return plain if type(plain) is str else _encode(plain).decode()


def _sorted(items: list[Any]) -> list[Any]:
    """Sort the items of a set, so that an append which another process repeats has the same content."""
    try:
        return sorted(items)
    except TypeError:
        return sorted(items, key=_encode)


def _scalar(value: str | float | Decimal, pointer: str) -> str | float | Decimal:
    """The value as a plain type. A member of a str or int Enum becomes its value."""
    if isinstance(value, str):
        return _plain_text(value, pointer)
    if isinstance(value, int):
        if not LEAST_INTEGER <= value <= GREATEST_INTEGER:
            raise refusal(_UNREADABLE, pointer)
        return int(value)
    if (isinstance(value, Decimal) and value.is_nan()) or not isfinite(value):
        raise refusal(f"{value!s:.80} is not a finite number", pointer)
    if isinstance(value, float):
        return float(value)
    if len(value.as_tuple().digits) > MAX_DIGITS:
        raise refusal(_UNREADABLE, pointer)
    return Decimal(value)


def _plain_text(value: str, pointer: str) -> str:
    # `str(value)` would call a subclass's own method, which for an Enum gives the member's name.
    text = str.__str__(value)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise refusal(_SURROGATE, pointer) from None
    return text


def escape_key(key: str) -> str:
    """Escape a key for a JSON pointer (RFC 6901)."""
    return key.replace("~", "~0").replace("/", "~1")
