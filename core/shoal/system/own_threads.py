"""Records which event loop each thread works for.

A thread that waited for its own event loop would deadlock, and this record lets callers detect that.
"""

from __future__ import annotations

import asyncio
import threading

_thread = threading.local()


def work_for(loop: asyncio.AbstractEventLoop) -> None:
    """Record that this thread runs `loop`, or runs work that the loop waits for."""
    _thread.loop = loop


def works_for(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether this thread has called `work_for` with `loop`."""
    return getattr(_thread, "loop", None) is loop
