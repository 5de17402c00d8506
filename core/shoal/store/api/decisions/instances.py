"""Makes and copies states, so that no two of them share the lists, dictionaries and sets of a plain class.

A *plain* class declares no fields, unlike a dataclass. With `lines = []` in its body, all instances share one list.
"""

# A state is an instance of the user's class to which `store.load` and `store.decide` apply events. If `Order.apply`
# calls `self.lines.append(...)` on a shared list, one order's lines show up in all others. So each state gets a copy of
# every such container as an instance attribute, which hides that of the class. A `ClassVar` stays shared.

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache
from inspect import get_annotations
from typing import Any, ClassVar, Final

from msgspec import Struct

from shoal.pydantic_models import is_model
from shoal.store.api.decisions.states import S

_MUTABLE: Final = (list, dict, set)


def initial(cls: type[S]) -> S:
    """Return `cls()`, with its own copy of the class's containers."""
    # The class is called normally if it has nothing to copy, or if its metaclass has a `__call__` that must run.
    if not _containers(cls) or type(cls).__call__ is not type.__call__:
        return unshared(cls())
    # The copies need a `__dict__`, and `__dictoffset__` is 0 if instances have none. A subclass then provides one,
    # unless the class or one of its bases declares fields.
    made: Any = cls if cls.__dictoffset__ or any(map(_declares_fields, cls.__mro__)) else _with_dict(cls)
    # The copies are made between `__new__` and `__init__`, because `__init__` may already add to the containers.
    state: S = unshared(made.__new__(made))
    made.__init__(state)
    return state


def unshared(state: S) -> S:
    """Give the state a copy of each container that it still shares with its class, and return the state."""
    if (shared := _containers(type(state))) and hasattr(state, "__dict__"):
        own = vars(state)
        own |= deepcopy({name: shared[name] for name in shared if name not in own}, _kept(shared))
    return state


def copy_of(state: S) -> S:
    """Return a deep copy, which the program may change."""
    shared = _containers(type(state))
    return deepcopy(state, _kept(shared) if shared else None)


@lru_cache(maxsize=256)
def _with_dict(cls: type) -> type:
    """Return a subclass that has room for the copies, which an instance with `__slots__` lacks."""
    with suppress(TypeError):  # A class that forbids subclasses keeps sharing, but is not refused.
        return type(cls.__name__, (cls,), {"__module__": cls.__module__, "__qualname__": cls.__qualname__})
    return cls


def _containers(cls: type) -> dict[str, Any]:
    """Return the attributes from plain classes that are or hold a container, and are no `ClassVar`."""
    if not _has_plain_class(cls):
        return {}
    # The classes come base first and without `object`, so the one that overrides a name is its owner.
    owners = {name: owner for owner in cls.__mro__[-2::-1] for name in vars(owner) if not name.endswith("__")}
    members = {name: vars(owner)[name] for name, owner in owners.items() if not _declares_fields(owner)}
    return {
        name: value for name, value in members.items() if _is_mutable(value) and not _is_class_var(cls, name)
    }


@lru_cache(maxsize=256)
def _has_plain_class(cls: type) -> bool:
    """Whether attributes can come from a plain class. Unlike those attributes, the answer never changes."""
    if issubclass(cls, Struct) or is_model(cls):  # Their instances have only their fields.
        return False
    return not all(map(_declares_fields, cls.__mro__[:-1]))


def _declares_fields(cls: type) -> bool:
    return "__dataclass_fields__" in vars(cls) or "__attrs_attrs__" in vars(cls)


def _is_mutable(value: object) -> bool:
    return isinstance(value, _MUTABLE) or (isinstance(value, tuple) and any(map(_is_mutable, value)))


def _is_class_var(cls: type, name: str) -> bool:
    """Read the annotation as text, because it may name a type that exists only for the type checker."""
    for owner in cls.__mro__:
        with suppress(NameError):  # Python 3.14 evaluates the annotations only now.
            if name in (hints := get_annotations(owner)):
                module = sys.modules.get(owner.__module__)
                words = re.findall(r"\w+", str(hints[name]))
                return any(word == "ClassVar" or getattr(module, word, None) is ClassVar for word in words)
    return False


def _kept(shared: dict[str, Any]) -> dict[int, object]:
    """Return a memo that makes `deepcopy` keep `object()` sentinels, and what it cannot copy, such as a lock."""
    # The memo of `deepcopy` maps an object's id to its copy, so an object that is entered as its own copy stays shared.
    # A trial copy shows which parts need that. Inner parts are tried first, so that of a tuple with a lock and a list,
    # only the lock is shared.
    kept: dict[int, object] = {}
    for part in _innermost_first(shared, set()):
        try:
            if type(part) is object:
                kept[id(part)] = part
            elif type(part) not in _MUTABLE:
                deepcopy(part, dict(kept))
        except Exception:  # noqa: BLE001 - each type refuses in its own way
            kept[id(part)] = part
    return kept


def _innermost_first(value: object, seen: set[int]) -> Iterator[object]:
    if isinstance(value, (*_MUTABLE, tuple)) and id(value) not in seen:
        seen.add(id(value))
        for part in (*value, *value.values()) if isinstance(value, dict) else value:
            yield from _innermost_first(part, seen)
    yield value
