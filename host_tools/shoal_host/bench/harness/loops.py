"""Selects the event loop as shoald does: uvloop if it is installed, and otherwise asyncio's own."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from importlib.util import find_spec
from typing import Any, Literal, TypeVar

T = TypeVar("T")
Loop = Literal["asyncio", "uvloop"]


def best_loop() -> Loop:
    """The event loop that shoald uses."""
    return "uvloop" if find_spec("uvloop") else "asyncio"


def run_on(loop: Loop, main: Coroutine[Any, Any, T]) -> T:
    """Run `main` on a new loop of that kind."""
    if loop == "asyncio":
        return asyncio.run(main)
    import uvloop

    return uvloop.run(main)
