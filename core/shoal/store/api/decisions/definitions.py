"""Describes the defaults of a state class and the places of its fields, so that a snapshot can be checked against them.

A snapshot's *kind*, such as `Cart/1(lines,lines.sku)`, has only the class's name, its revision and its field names.
"""

# The defaults are the state from which a fold begins. If one changes, the same events may give another state than the
# one in an old snapshot.

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator
from datetime import date, time
from enum import Enum
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final, get_args, get_origin
from uuid import UUID

import msgspec

from shoal.pydantic_models import is_model
from shoal.store.api.decisions.states import field_names, hints_of, parts_of

DEFAULTS: Final = "$defaults"
"""The metadata's key for a digest of the defaults. With other defaults, a snapshot can still be read."""
LAYOUT: Final = "$layout"
"""The metadata's key for the fields that are not stored by their names. With another layout, it would be misread."""

_OF_THE_MOMENT: Final = (date, time, UUID)
"""Such a default is usually computed, as `datetime.now()` is at import, and then differs in every process."""


@lru_cache(maxsize=256)
def definition_of(cls: type) -> dict[str, str]:
    """Return the further metadata of this class's snapshots. It is the same in every process."""
    # The class itself serves as the factory here, so this describes the initial state `cls()`.
    defaults = {repr(_default(None, cls))}
    layout: set[str] = set()
    for path, each in _classes(cls, "", ()):
        defaults |= {f"{path}{name}={_default(*default)}" for name, default in _declared(each).items()}
        if issubclass(each, Enum):  # A member is stored by its value, which `auto()` takes from its place.
            defaults |= {f"{path}{member.name}={_common(member.value, member.value)}" for member in each}
        # The layout lists the fields that are stored by their order, in an array-like Struct or a NamedTuple, and those
        # that a Struct renames.
        names = getattr(each, "__struct_fields__", ())
        config = getattr(each, "__struct_config__", None)
        if config and config.array_like:
            layout.add(f"{path}{config.tag or ''}({','.join(names)})")
        elif config:
            stored = zip(names, each.__struct_encode_fields__, strict=True)
            layout |= {f"{path}{name}={key}" for name, key in stored if name != key}
        elif issubclass(each, tuple) and hasattr(each, "__match_args__"):
            layout.add(f"{path}({','.join(each.__match_args__)})")
    digest = sha256(repr(sorted(defaults)).encode()).hexdigest()[:16]
    return {DEFAULTS: digest, LAYOUT: " ".join(sorted(layout))}


def _classes(hint: Any, path: str, outer: tuple[Any, ...]) -> Iterator[tuple[str, Any]]:
    """Yield each class within a type, with its path. Unlike a kind, this looks behind aliases and generic bases."""
    # `outer` has the types that enclose this one, so that a recursive type ends.
    if hint is None or hint in outer:
        return
    cls = get_origin(hint) or hint
    outer = (*outer, hint)
    arguments = [each for base in (hint, *getattr(cls, "__orig_bases__", ())) for each in get_args(base)]
    # `__supertype__` is what a NewType stands for, and `__value__` is what a `type` alias stands for.
    for each in (*arguments, getattr(cls, "__supertype__", None), getattr(cls, "__value__", None)):
        yield from _classes(each, path, outer)
    if isinstance(cls, type):
        yield path, cls
        for name in getattr(cls, "__match_args__", ()) if issubclass(cls, tuple) else field_names(cls):
            yield from _classes(hints_of(cls).get(name), f"{path}{name}.", outer)


def _declared(cls: Any) -> dict[str, tuple[object, Any]]:
    """Return the default of each field, and its factory if it has one."""
    if dataclasses.is_dataclass(cls):
        return {each.name: (each.default, each.default_factory) for each in dataclasses.fields(cls)}
    if is_model(cls):
        return {name: (each.default, each.default_factory) for name, each in cls.model_fields.items()}
    if issubclass(cls, msgspec.Struct):  # Only the last fields have defaults.
        pairs = zip(cls.__struct_fields__[::-1], cls.__struct_defaults__[::-1], strict=False)
        return {name: (each, getattr(each, "factory", None)) for name, each in pairs}
    return {name: (each, None) for name, each in getattr(cls, "_field_defaults", {}).items()}


def _default(value: object, factory: Any) -> object:
    """Describe a default without the parts that differ from call to call."""
    try:
        # Two calls of a factory reveal the parts that vary, such as a random id.
        return _common(factory(), factory()) if callable(factory) else _common(value, value)
    except Exception:  # noqa: BLE001 - a factory that works only in some calls, as in a web request, differs too
        return None


def _common(one: object, other: object) -> object:
    """Describe what two values have in common, without memory addresses and in an order that every process shares.

    A part that differs becomes None. To describe a single value, pass it twice.
    """
    if isinstance(one, _OF_THE_MOMENT):
        return None
    # The parts are a dictionary's values by key, a sequence's items by index, or an object's fields by name.
    if parts := parts_of(one):
        others = parts_of(other)
        names = parts.keys() & others.keys()
        return sorted(f"{_common(name, name)}={_common(parts[name], others[name])}" for name in names)
    if isinstance(one, (set, frozenset)) and isinstance(other, (set, frozenset)):
        return {"set": sorted(str(_common(each, each)) for each in one & other)}
    return re.sub(r" at 0x\w+", "", repr(one)) if repr(one) == repr(other) else None
