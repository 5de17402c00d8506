"""Keeps the requests of one paged read, decision or consumer within one history of a remote store."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final


@dataclass
class Span:
    """Requests that build on each other's results. The client fills in the fields at the first response."""

    history: str = ""
    allow_wait: Callable[[int], None] = lambda _position: None
    """Lets `wait_for` accept a position of that history."""


SPAN: Final = ContextVar[Span | None]("span", default=None)


@contextmanager
def one_history(span: Span | None = None) -> Iterator[None]:
    """Make the enclosed calls part of `span`, or of the current or a new one. Enclose no code of the program."""
    token = SPAN.set(span or SPAN.get() or Span())
    try:
        yield
    finally:
        SPAN.reset(token)


def span_history() -> str:
    """Return the history of the current span, or "" if there is none yet."""
    return span.history if (span := SPAN.get()) else ""
