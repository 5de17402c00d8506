"""Signals that end a command cleanly: SIGINT, SIGTERM, and SIGHUP unless it runs under `nohup`."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def ending_signals() -> list[signal.Signals]:
    """The signals that should end this process, depending on how it was started."""
    ignores_hangup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *([] if ignores_hangup else [signal.SIGHUP])]


def run_until_signalled(work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but each ending signal cancels the work and lets it clean up. Raises KeyboardInterrupt."""

    async def cancelled_by_signals() -> T:
        working = asyncio.ensure_future(work)
        for number in ending_signals():
            asyncio.get_running_loop().add_signal_handler(number, working.cancel)
        return await working

    try:
        return asyncio.run(cancelled_by_signals())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
