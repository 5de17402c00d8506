"""Signals, and their handlers on the running event loop. Only the main thread may set handlers."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable


def signals_named(*names: str) -> list[signal.Signals]:
    """Return those of the named signals that this system has."""
    return [getattr(signal, name) for name in names if hasattr(signal, name)]


def on_signal(number: signal.Signals, callback: Callable[[], object]) -> None:
    """Have the running loop call `callback` whenever the signal arrives, until the loop is closed."""
    loop = asyncio.get_running_loop()

    def hand_over(*_: object) -> None:
        if loop.is_closed():
            _restore_default(number)
            signal.raise_signal(number)
        else:
            loop.call_soon_threadsafe(callback)

    try:
        loop.add_signal_handler(number, callback)
    except NotImplementedError:  # Windows
        signal.signal(number, hand_over)


def forget_signal(number: signal.Signals) -> None:
    """Undo `on_signal`."""
    try:
        removed = asyncio.get_running_loop().remove_signal_handler(number)
    except NotImplementedError:  # Windows
        removed = False
    if not removed:
        _restore_default(number)


def _restore_default(number: signal.Signals) -> None:
    signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
