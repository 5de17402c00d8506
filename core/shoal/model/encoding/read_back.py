"""Checks that `data_as` can read the instance that is being stored, while the caller can still correct it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Raw

from shoal import typed_reads
from shoal.errors import InvalidRequest
from shoal.model.encoding.records import is_record, members_of
from shoal.pydantic_models import is_model

_ARRAYS = (list, tuple)


def read_back(instance: object, raw: bytes, pointer: str) -> object:
    """Read the JSON `raw` with the class of `instance`. Raises InvalidRequest. Pass this function to `encode_value`."""
    cls: Any = type(instance)
    # An instance of a generic class does not show whether it will be read as `Box[int]` or as `Box[date]`, so it is
    # read as `Box[Any]`.
    type_variables = () if is_model(cls) else getattr(cls, "__parameters__", ())
    try:
        return typed_reads.read(cls[(Any,) * len(type_variables)] if type_variables else cls, Raw(raw))
    except Exception as error:  # the class's own code may raise anything, and `data_as` would too
        reason = str(error) if isinstance(error, typed_reads.MISFITS) else repr(error)
        raise _refusal(instance, reason, pointer) from error


def require_same_classes(instance: object, raw: bytes, pointer: str) -> None:
    """Like `read_back`, but also refuse a part that comes back as another class, as a subclass does as its base."""
    back = read_back(instance, raw, pointer)
    if back != instance and (reason := _other_class(instance, back, "$")):
        raise _refusal(instance, reason, pointer)


def _refusal(instance: object, reason: str, pointer: str) -> InvalidRequest:
    return InvalidRequest(
        f"`data_as({type(instance).__name__})` cannot read this value back: {reason}. Correct the value or its "
        "declared type",
        pointer=pointer,
    )


def _is_typed(value: object) -> bool:
    return is_record(value) or is_model(type(value))


def _other_class(value: Any, back: Any, place: str) -> str | None:
    """Describe the first dataclass, Struct or model in `value` that is another one in `back`. `place` is their path."""
    # A field of the type `Any` comes back as plain JSON, which is no other class.
    if _is_typed(value) and _is_typed(back):
        if type(back) is not type(value):
            return f"`{type(value).__name__}` would be read as `{type(back).__name__}` - at `{place}`"
        fields = members_of if is_record(value) else vars
        return _other_class(fields(value), fields(back), place)
    parts: Iterable[tuple[Any, Any, str]] = ()
    if isinstance(value, Mapping) and isinstance(back, Mapping):
        parts = ((member, back.get(key), f".{key}") for key, member in value.items())
    elif isinstance(value, _ARRAYS) and isinstance(back, _ARRAYS):
        parts = ((*pair, f"[{at}]") for at, pair in enumerate(zip(value, back, strict=False)))
    return next(filter(None, (_other_class(part, read, place + step) for part, read, step in parts)), None)
