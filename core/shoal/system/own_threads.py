"""Records which event loop a thread works for. The thread must never wait for that loop, or they may deadlock."""

from __future__ import annotations

import asyncio
import threading

_here = threading.local()


def work_for(loop: asyncio.AbstractEventLoop) -> None:
    """This thread runs `loop`, or what the loop hands over to other threads."""
    _here.loop = loop


def works_for(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether this thread works for the given loop."""
    return getattr(_here, "loop", None) is loop
