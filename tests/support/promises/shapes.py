"""Sums up the shape of objects without knowing their fields, so that a search can recognise a state."""

from __future__ import annotations

from collections import deque
from functools import cache
from typing import Any


def shape(root: object, packages: tuple[str, ...]) -> str:
    """Describe the objects of classes from `packages` that `root` reaches: their links, their flags and their texts.

    Numbers are left out unless they are keys or members of a set, as positions are. Many others count calls, and would
    make each path lead to a state of its own. The caller must therefore add the numbers that matter.
    """
    visited: dict[int, int] = {}

    def describe(value: Any) -> object:
        if value is None or isinstance(value, bool | str):
            return value
        if isinstance(value, list | tuple | deque):
            return [describe(each) for each in value]
        if isinstance(value, set | frozenset):
            return sorted(map(name_of, value))
        if isinstance(value, dict):
            return [(name_of(key), describe(value[key])) for key in sorted(value, key=name_of)]
        is_included = type(value).__module__.startswith(packages)
        return describe_object(value) if is_included else type(value).__name__

    def describe_object(value: object) -> object:
        if id(value) in visited:
            return visited[id(value)]
        visited[id(value)] = len(visited)
        names = (*_slots(type(value)), *getattr(value, "__dict__", ()))
        return [describe(getattr(value, name, None)) for name in names]

    def name_of(key: object) -> str:
        return repr(key) if isinstance(key, int | str | tuple) else type(key).__name__

    return repr(describe(root))


@cache
def _slots(kind: type) -> tuple[str, ...]:
    return tuple(name for base in kind.__mro__ for name in vars(base).get("__slots__", ()))
