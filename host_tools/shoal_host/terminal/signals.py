"""Signals that end a command cleanly: SIGINT, SIGTERM, and SIGHUP unless it runs under `nohup`."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Coroutine
from typing import Any, TypeVar

from shoal.base.portable.signals import on_signal, signals_named

T = TypeVar("T")


def ending_signals() -> list[signal.Signals]:
    """Return the signals that should end this process. SIGHUP is left out if it is ignored, as under `nohup`."""
    hangups = [
        each for each in signals_named("SIGHUP", "SIGBREAK") if signal.getsignal(each) != signal.SIG_IGN
    ]
    return [signal.SIGINT, signal.SIGTERM, *hangups]


def run_until_signalled(work: Coroutine[Any, Any, T]) -> T:
    """Run `work` like `asyncio.run`, but cancel it when one of `ending_signals` arrives.

    Raises KeyboardInterrupt once the cancelled work has cleaned up.
    """

    async def cancelled_by_signals() -> T:
        working = asyncio.ensure_future(work)
        if threading.current_thread() is threading.main_thread():  # only the main thread can handle signals
            for number in ending_signals():
                on_signal(number, working.cancel)
        return await working

    try:
        return asyncio.run(cancelled_by_signals())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
