"""Reads files of settings as people write them: choices in any case, numbers in quotes or with units."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from shoal.config.converters import setting_number, to_boolean

T = TypeVar("T")


def convert_settings(values: Any, shape: type[T]) -> T:
    """Convert decoded TOML or JSON to `shape`. Text settings stay as they are. Raises msgspec.ValidationError."""
    return msgspec.convert(_respelled(values, inspect.type_info(shape), ""), shape)


def _respelled(value: Any, wanted: inspect.Type, name: str) -> Any:
    match wanted, value:
        case inspect.UnionType(), _:
            for each in wanted.types:
                value = _respelled(value, each, name)
        case inspect.StructType(), dict():
            types = {field.encode_name: field.type for field in wanted.fields}
            value = {
                key: _respelled(each, types.get(key, inspect.AnyType()), key) for key, each in value.items()
            }
        case inspect.DictType(), dict():
            value = {key: _respelled(each, wanted.value_type, key) for key, each in value.items()}
        case inspect.VarTupleType(), list():
            value = [_respelled(each, wanted.item_type, name) for each in value]
        case inspect.IntType() | inspect.FloatType(), str():
            try:
                value = setting_number(name, value)
            except ValueError as error:
                raise msgspec.ValidationError(f"`{name}` cannot be {value!r:.40}: {error}") from error
        case inspect.BoolType(), str():
            with suppress(ValueError):  # `msgspec.convert` refuses the text, and names the setting
                value = to_boolean(value)
        case inspect.LiteralType(), str() if value.strip().lower() in wanted.values:
            value = value.strip().lower()
    return value
