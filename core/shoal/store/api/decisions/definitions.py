"""Describes what a snapshot's kind leaves out of a state class: its defaults, and the places of its fields."""

from __future__ import annotations

import dataclasses
import dis
import re
from collections.abc import Iterator
from enum import Enum
from functools import lru_cache, partial
from hashlib import sha256
from inspect import isfunction, ismodule
from typing import Any, Final, get_args, get_origin

import msgspec

from shoal.pydantic_models import is_model
from shoal.store.api.decisions.states import field_names, hints_of, parts_of

DEFAULTS: Final = "$defaults"
"""The metadata's key for a digest of the defaults. With other defaults, a snapshot can still be read."""
LAYOUT: Final = "$layout"
"""The metadata's key for the fields that are not stored by their names. With another layout, it would be misread."""

_NOW: Final = frozenset({"now", "utcnow", "today"})


@lru_cache(maxsize=256)
def definition_of(cls: type) -> dict[str, str]:
    """Return the further metadata of this class's snapshots. It is the same in every process."""
    defaults, layout = {repr(_default(None, cls))}, set[str]()
    for path, each in _classes(cls, "", ()):
        defaults |= {f"{path}{name}={_default(*default)}" for name, default in _declared(each).items()}
        if issubclass(each, Enum):  # A member is stored by its value, which `auto()` takes from its place.
            defaults |= {f"{path}{member.name}={_common(member.value, member.value)}" for member in each}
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
    if hint is None or hint in outer:
        return
    cls, outer = get_origin(hint) or hint, (*outer, hint)
    given = [each for base in (hint, *getattr(cls, "__orig_bases__", ())) for each in get_args(base)]
    for each in (*given, getattr(cls, "__supertype__", None), getattr(cls, "__value__", None)):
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
        if not callable(factory):
            return _common(value, value)
        return None if _varies(factory, []) else _common(factory(), factory())
    except Exception:  # noqa: BLE001 - a factory that works only in some calls, as in a web request, differs too
        return None


def _common(one: object, other: object) -> object:
    """Describe what two values have in common, without their addresses and the order of their hashes."""
    cls, parts, others = type(one), parts_of(one), parts_of(other)
    if any(_varies(getattr(cls, hook, None), []) for hook in ("__post_init__", "model_post_init")):
        return None
    if parts:
        varying = {name for name, (_, factory) in _declared(cls).items() if _varies(factory, [])}
        names = (parts.keys() & others.keys()) - varying
        return sorted(f"{name!r}={_common(parts[name], others[name])}" for name in names)
    if isinstance(one, (set, frozenset)) and isinstance(other, (set, frozenset)):
        return {"set": sorted(str(_common(each, each)) for each in one & other)}
    return re.sub(r" at 0x\w+", "", repr(one)) if repr(one) == repr(other) else None


def _varies(used: Any, seen: list[object]) -> bool:
    """Return whether a function uses a clock or chance. Two calls may not show that, as with `date.today`."""
    used = used.func if isinstance(used, partial) else used
    if isinstance(used, type) or not (callable(used) or ismodule(used)) or used in seen:
        return False
    seen.append(used)
    if {getattr(used, "__name__", None), getattr(used, "__module__", None)} & {"time", "random", *_NOW}:
        return True
    if not isfunction(used):
        return False
    names = [each.argval for each in dis.get_instructions(used) if each.opname == "LOAD_GLOBAL"]
    others = [*map(used.__globals__.get, names), *(cell.cell_contents for cell in used.__closure__ or ())]
    return not _NOW.isdisjoint(used.__code__.co_names) or any(_varies(each, seen) for each in others)
