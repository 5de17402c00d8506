"""Records which event loop a thread works for. The thread must never wait for that loop, or they may deadlock."""

from __future__ import annotations

import asyncio
import threading

_thread = threading.local()


def work_for(loop: asyncio.AbstractEventLoop) -> None:
    """Record that this thread runs `loop`, or runs work that the loop waits for."""
    _thread.loop = loop


def works_for(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether this thread works for the given loop."""
    return getattr(_thread, "loop", None) is loop
