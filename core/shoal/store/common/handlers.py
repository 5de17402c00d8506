"""Tells a call which subscription's handler makes it, so that a delete does not wait for its own caller."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

import msgspec


class Handling(msgspec.Struct, eq=False):
    """The work of a program on one event. The tasks that it starts belong to it until `is_over` is set."""

    subscription: str
    history: Callable[[], str]
    """Returns the history id of the subscription's store. Another store may have a subscription of the same name."""
    outer: Handling | None
    """The work within which this consumer runs."""
    is_over: bool = False


_CURRENT: Final = ContextVar[Handling | None]("handling", default=None)


def begin_handling(subscription: str, history: Callable[[], str]) -> Handling:
    """Note that the calling task or thread now works on an event of `subscription`."""
    outer = _CURRENT.get()
    while outer is not None and outer.is_over:
        outer = outer.outer
    _CURRENT.set(handling := Handling(subscription, history, outer))
    return handling


def is_in_handler() -> bool:
    """Return whether the caller may be a handler of any store."""
    return _CURRENT.get() is not None


def handled_subscription(history: str) -> str | None:
    """Return the subscription whose event the caller works on, if it is one of the store with this history id."""
    handling = _CURRENT.get()
    while handling is not None and (handling.is_over or handling.history() != history):
        handling = handling.outer
    return None if handling is None else handling.subscription
