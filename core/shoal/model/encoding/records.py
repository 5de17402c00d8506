"""Takes dataclasses, Structs and pydantic models apart, and converts the values that JSON has no type for.

The results are what msgspec reads back. Its own encoder is not used, because it writes NaN as null, writes sets in
any order, rounds time zones, and does not name the field that it refuses.
"""

from __future__ import annotations

import dataclasses
import sys
from base64 import b64encode
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from enum import Enum
from typing import Any

import msgspec
from msgspec import UNSET

from shoal import pydantic_models
from shoal.base.decimals import read_number
from shoal.base.ids import is_uuid
from shoal.errors import InvalidRequest

_MINUTE = timedelta(minutes=1)
_NEED_A_TYPE = (date, time, timedelta, Enum, set, frozenset)
"""Types that are accepted only inside a dataclass, model or Struct, which is where `typed` is true."""


def refusal(reason: str, pointer: str) -> InvalidRequest:
    """Return an error whose message names the field, because a traceback does not show `pointer`."""
    return InvalidRequest(f"{reason} (at {pointer[:200]!r})" if pointer else reason, pointer=pointer)


def is_record(value: Any) -> bool:
    """Whether `value` is an instance of a dataclass or of a Struct."""
    return isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(type(value))


def members_of(record: Any) -> dict[str, Any] | list[Any]:
    """Return the unconverted fields of a record by their stored names, or in a list if a Struct is `array_like`."""
    if not isinstance(record, msgspec.Struct):
        members = {field.name: getattr(record, field.name, UNSET) for field in dataclasses.fields(record)}
    else:
        config = record.__struct_config__
        values = msgspec.structs.astuple(record)
        if config.array_like:
            return [*values] if config.tag is None else [config.tag, *values]
        kind: Any = type(record)
        members = {} if config.tag_field is None else {config.tag_field: config.tag}
        members.update(zip(kind.__struct_encode_fields__, values, strict=True))
        if config.omit_defaults:
            # Only the last fields have defaults.
            for name, default in zip(reversed(members), reversed(kind.__struct_defaults__), strict=False):
                value = members[name]
                empty = type(value) in {list, set, dict} and not value
                if value is default or (empty and getattr(default, "factory", None) is type(value)):
                    members[name] = UNSET
    return {name: value for name, value in members.items() if value is not UNSET}


def dump_model(model: Any, pointer: str) -> Any:
    """Return the unconverted fields of a pydantic model, or the value of a `RootModel`."""
    try:
        return pydantic_models.dump(model)
    except (ValueError, TypeError) as error:
        raise refusal(f"pydantic cannot serialize {type(model).__name__}: {error}", pointer) from error


def scalar_in_model(value: Any, pointer: str) -> Any:
    """Like `scalar_of` with `typed`, but convert the other types that pydantic knows too."""
    if hasattr(value, "get_secret_value"):
        raise refusal(
            "a secret would be stored in the clear; give it Field(default=None, exclude=True)", pointer
        )
    try:
        return scalar_of(value, pointer, typed=True)
    except InvalidRequest:
        if not isinstance(
            value, (date, time, Iterator)
        ):  # pydantic would round a zone, or use up an iterator
            with suppress(ValueError):  # the first refusal names the field
                return pydantic_models.simplified(value)
        raise


def scalar_of(value: Any, pointer: str, *, typed: bool) -> Any:
    """Convert a number or boolean of numpy, and if `typed` also a time, UUID, enum or bytes. Refuse anything else."""
    numpy = sys.modules.get("numpy")  # a program that has not imported numpy has none of its values
    if numpy is not None and isinstance(value, numpy.generic):
        # These are numpy's letters for booleans, signed integers and unsigned integers.
        if value.dtype.kind in "biu":
            return value.item()
        if value.dtype.kind == "f":
            # The shortest digits that stand for the number: `item` would turn float32(21.3) into 21.299999237060547.
            return (
                read_number(numpy.format_float_scientific(value)) if numpy.isfinite(value) else float(value)
            )
    if typed:
        if isinstance(value, Enum) and type(value.value) in {str, int}:
            return value.value
        if isinstance(value, (date, time)):
            return _time_text(value, pointer)
        if is_uuid(value) or type(value) is timedelta:
            return msgspec.to_builtins(value)
        if isinstance(value, (bytes, bytearray, memoryview)):
            return b64encode(bytes(value)).decode()
    raise refusal(f"{type(value).__name__} is not a JSON value; {_advice(value, typed=typed)}", pointer)


def _time_text(value: date | time, pointer: str) -> str:
    """Format a date or time as RFC 3339, without an offset if it is naive."""
    if value != value:  # noqa: PLR0124 - pandas' NaT is a datetime that does not equal itself
        raise refusal(f"{value} is not a time; use None", pointer)
    if isinstance(value, (datetime, time)) and value.tzinfo is not None:
        offset = value.utcoffset()
        if isinstance(value, datetime) and offset is not None and offset % _MINUTE:
            value = value.astimezone(UTC)  # RFC 3339 has no seconds in an offset
        elif offset is None or offset % _MINUTE:
            raise refusal("the time's zone has no fixed offset in minutes; use a datetime", pointer)
    return value.isoformat().replace("+00:00", "Z")


def _advice(value: Any, *, typed: bool) -> str:
    if isinstance(value, type):
        return "pass an instance, not the class"
    if pydantic_models.is_like_model(type(value)):
        return pydantic_models.ADVICE
    if isinstance(value, Enum) and typed:
        return "give the enum values that are all str or all int"
    if not typed and (isinstance(value, _NEED_A_TYPE) or is_uuid(value)):
        return "convert it first, or make it a field of a dataclass, a pydantic model or a msgspec.Struct"
    if getattr(value, "ndim", 0) and hasattr(value, "tolist"):
        return "convert it with `tolist()`"
    return "convert it first"
