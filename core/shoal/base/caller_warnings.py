"""Makes a warning point at the application code that called shoal, even if the call runs on another thread."""

from __future__ import annotations

import sys
import warnings
from contextvars import ContextVar
from typing import Any, Final

Caller = tuple[str, int, dict[str, Any]]
"""The file, the line and the globals of a call."""

blocked_caller: Final[ContextVar[Caller | None]] = ContextVar("blocked_caller", default=None)
"""The call on another thread on whose behalf a coroutine runs."""


def find_caller() -> Caller:
    """Return the place of the innermost stack frame outside shoal."""
    frame = sys._getframe(1)  # noqa: SLF001 - documented, despite its name
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("shoal."):
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno, frame.f_globals


def warn_caller(warning: Warning) -> None:
    """Issue a warning for the caller's line. A filter may raise it as an error, so warn before a write."""
    file, line, names = blocked_caller.get() or find_caller()
    shown = names.setdefault("__warningregistry__", {})
    warnings.warn_explicit(warning, type(warning), file, line, names.get("__name__", "<string>"), shown)
