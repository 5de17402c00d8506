"""Makes a warning point at the application code that called shoal, even if the call runs on another thread."""

from __future__ import annotations

import inspect
import warnings
from contextvars import ContextVar
from typing import Final

deferred: Final[ContextVar[list[Warning] | None]] = ContextVar("deferred_warnings", default=None)
"""Collects warnings while a coroutine runs on behalf of another thread. The calling thread issues them later."""


def warn_caller(warning: Warning) -> None:
    """Issue a warning, and attribute it to the innermost stack frame outside shoal."""
    if (waiting := deferred.get()) is not None:
        waiting.append(warning)
        return
    frame, level = inspect.currentframe(), 1
    while frame is not None and frame.f_globals.get("__name__", "").startswith("shoal."):
        frame, level = frame.f_back, level + 1
    warnings.warn(warning, stacklevel=level)
