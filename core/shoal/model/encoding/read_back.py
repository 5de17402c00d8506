"""Checks that `data_as` will return the instance that is being stored, while the caller can still correct it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any

from msgspec import Raw

from shoal import typed_reads
from shoal.base.caller_warnings import warn_caller
from shoal.base.tagged import Overwrite, Sum
from shoal.errors import InvalidRequest, UnreadableDataWarning
from shoal.model.encoding.records import is_record, members_of
from shoal.pydantic_models import is_model

_ARRAYS = (list, tuple)


def refuse_if_unreadable(instance: object, raw: bytes) -> None:
    """Raise InvalidRequest where `warn_if_unreadable` would warn."""
    if reason := why_unreadable(instance, raw):
        raise InvalidRequest(f"{reason}. Correct the value or its declared type", pointer="/events")


def warn_if_unreadable(instance: object, raw: bytes) -> None:
    """Warn the caller unless the JSON `raw` reads back as `instance`. Pass this function to `encode_value`."""
    if reason := why_unreadable(instance, raw):
        warn_caller(UnreadableDataWarning(f"{reason}. Correct the value or its declared type"))


def why_unreadable(instance: object, raw: bytes) -> str | None:
    """Return a sentence that names the field which `data_as` would refuse or change, or None if there is none."""
    cls: Any = type(instance)
    # An instance of a generic class does not show whether it will be read as `Box[int]` or as `Box[date]`, so it is
    # read as `Box[Any]`. A date then comes back as a string, which is why the comparison is not `exact` in that case.
    type_variables = () if is_model(cls) else getattr(cls, "__parameters__", ())
    try:
        back = typed_reads.read(cls[(Any,) * len(type_variables)] if type_variables else cls, Raw(raw))
        # An unequal result need not be a fault. `_difference` accepts harmless changes, such as a list for a tuple.
        reason = None if back == instance else _difference(instance, back, "$", exact=not type_variables)
    except Exception as error:  # noqa: BLE001 - the class's own code may raise anything, and `data_as` would too
        reason = str(error) if isinstance(error, typed_reads.MISFITS) else repr(error)
    return reason and f"`data_as({cls.__name__})` cannot read this value back: {reason}"


def _is_typed(value: object) -> bool:
    return is_record(value) or is_model(type(value))


def _difference(value: Any, back: Any, place: str, *, exact: bool) -> str | None:
    """Describe the first field that comes back changed. Without `exact`, only a change of class counts."""
    # `value` is what is stored, `back` is what was read, and `place` is their path, such as `$.items[0]`. The first
    # three branches split matching containers into `parts`: triples of a member, its counterpart, and a step of the
    # path. The last two judge a value as a whole.
    if _is_typed(value) and type(back) is type(value):
        if is_record(value):
            value = members_of(value)
            back = members_of(back)
        else:
            # A pydantic model's serializers and excluded fields change values on purpose.
            value = vars(value)
            back = vars(back)
            exact = False
        # The members of an `array_like` Struct come as a list.
        if isinstance(value, list):
            return _difference(value, back, place, exact=exact)
        parts = [(member, back.get(name), f".{name}") for name, member in value.items()]
    elif isinstance(value, Mapping) and isinstance(back, Mapping) and value.keys() == back.keys():
        parts = [(member, back[key], "[...]") for key, member in value.items()]
    elif isinstance(value, _ARRAYS) and isinstance(back, _ARRAYS) and len(value) == len(back):
        parts = [(item, back[at], f"[{at}]") for at, item in enumerate(value)]
    # With `exact`, the values must be equal. Without it, the only fault is a dataclass, Struct or model that comes back
    # as another one. If both values are typed here, their classes differ, or the first branch would have taken them.
    elif _is_same(value, back) if exact else not (_is_typed(value) and _is_typed(back)):
        return None
    else:
        other = "a different one" if type(value) is type(back) else f"`{type(back).__name__}`"
        return f"`{type(value).__name__}` would be read as {other} - at `{place}`"
    # `Sum` and `Overwrite` are written for `aggregate`, so they need not come back unchanged.
    found = (
        _difference(stored_part, read_part, place + step, exact=exact)
        for stored_part, read_part, step in parts
        if not isinstance(stored_part, (Sum, Overwrite))
    )
    return next(filter(None, found), None)


def _is_same(value: Any, back: Any) -> bool:
    if isinstance(value, float) and isinstance(back, Decimal):
        return value == float(back)
    # Compare datetimes as text too. In the hour that repeats when summer time ends, Python considers a time unequal to
    # every time of another zone.
    return bool(value == back) or (
        isinstance(value, datetime) and isinstance(back, datetime) and str(value) == str(back)
    )
