"""The part of an event loop that a store uses. `shoal.testing` has an implementation that follows a fake clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar, TypeVarTuple

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class Timer(Protocol):
    """A callback that is scheduled for later."""

    def cancel(self) -> None: ...


class Loop(Protocol):
    """Schedules a store's callbacks and tasks. The methods are those of asyncio's event loop."""

    def time(self) -> float: ...
    def call_soon(self, callback: Callable[[*Ts], object], /, *arguments: *Ts) -> object: ...
    def call_later(self, delay_s: float, callback: Callable[[], object], /) -> Timer: ...
    def create_future(self) -> asyncio.Future[Any]: ...
    def create_task(self, work: Coroutine[Any, Any, T], /) -> asyncio.Task[T]: ...
