"""Reads files of settings as people write them: choices in any case, and numbers and booleans in quotes."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from shoal.config.converters import to_boolean, unquoted_number

T = TypeVar("T")


def convert_settings(values: Any, shape: type[T]) -> T:
    """Convert decoded TOML or JSON to `shape`. Text settings stay as they are. Raises msgspec.ValidationError."""
    return msgspec.convert(_respelled(values, inspect.type_info(shape)), shape)


def _respelled(value: Any, wanted: inspect.Type) -> Any:
    match wanted, value:
        case inspect.UnionType(), _:
            for each in wanted.types:
                value = _respelled(value, each)
        case inspect.StructType(), dict():
            types = {field.encode_name: field.type for field in wanted.fields}
            value = {key: _respelled(each, types.get(key, inspect.AnyType())) for key, each in value.items()}
        case inspect.DictType(), dict():
            value = {key: _respelled(each, wanted.value_type) for key, each in value.items()}
        case inspect.VarTupleType(), list():
            value = [_respelled(each, wanted.item_type) for each in value]
        case inspect.IntType() | inspect.FloatType(), str():
            value = unquoted_number(value)
        case inspect.BoolType(), str():
            with suppress(ValueError):  # `msgspec.convert` refuses the text, and names the setting
                value = to_boolean(value)
        case inspect.LiteralType(), str() if value.strip().lower() in wanted.values:
            value = value.strip().lower()
    return value
