"""Records, for each thread, the event loop that it runs or that is waiting for it.

Such a thread would deadlock if it blocked on that loop. Callers use this record to detect that case.
"""

from __future__ import annotations

import asyncio
import threading

_thread = threading.local()


def work_for(loop: asyncio.AbstractEventLoop) -> None:
    """Record that the current thread runs `loop`, or is a worker thread that `loop` waits for."""
    _thread.loop = loop


def works_for(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether this thread has called `work_for` with `loop`."""
    return getattr(_thread, "loop", None) is loop
