"""Lets every call of a store take subclasses of str and int, such as enums and the result of an append."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction, isfunction
from typing import Any, Final, TypeVar

from shoal.base.text import plain_text
from shoal.model.time.timestamps import Microseconds
from shoal.store.common.checks import plain_version
from shoal.types import Appended, DefaultCount

_Class = TypeVar("_Class", bound=type)

_KEPT: Final = frozenset({str, int, bool, type(None), list, dict, DefaultCount, Microseconds})
"""The usual types of arguments, and the subclasses of int whose type has a meaning."""
_OF_POSITIONS: Final = frozenset({"wait_for", "reset", "create", "subscribe"})
"""The methods in which the result of an append stands for its position. Elsewhere it is the stream's version."""


def plain_arguments(interface: type) -> Callable[[_Class], _Class]:
    """Return a class decorator that makes the class's methods of `interface` receive plain texts and numbers.

    The checks accept only exact types, because a subclass could not be stored, or would appear in results.
    """

    def decorate(cls: _Class) -> _Class:
        for name, method in [*vars(cls).items()]:
            if not name.startswith("_") and isfunction(method) and hasattr(interface, name):
                setattr(cls, name, _converting(method, _position if name in _OF_POSITIONS else _plain))
        return cls

    return decorate


def _converting(method: Callable[..., Any], plain: Callable[[object], object]) -> Callable[..., Any]:
    def call(self: object, /, *args: Any, **named: Any) -> Any:
        for name, value in named.items():
            named[name] = plain(value)
        return method(self, *(args if _KEPT.issuperset(map(type, args)) else map(plain, args)), **named)

    async def awaited(self: object, /, *args: Any, **named: Any) -> Any:
        if not named and _KEPT.issuperset(map(type, args)):
            return await method(self, *args)
        return await call(self, *args, **named)

    return wraps(method)(awaited if iscoroutinefunction(method) else call)


def _position(value: object) -> object:
    return value.position if isinstance(value, Appended) else _plain(value)


def _plain(value: object) -> object:
    return value if type(value) in _KEPT else plain_version(plain_text(value))
