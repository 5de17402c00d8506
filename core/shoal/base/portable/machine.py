"""What kind of system this is, and its clock, C library and process state."""

from __future__ import annotations

import ctypes
import importlib
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from shoal.errors import InvalidRequest


def _optional_module(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError:
        return None


any_os: Final[Any] = os
"""`os`, for the names that mypy knows only on some systems."""
fcntl: Final = _optional_module("fcntl")
termios: Final = _optional_module("termios")
_resource: Final = _optional_module("resource")

IS_POSIX: Final = fcntl is not None
IS_LINUX: Final = IS_POSIX and hasattr(time, "CLOCK_BOOTTIME")

_UPTIME_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", 0))
"""The clock that counts suspended time. On macOS, CLOCK_MONOTONIC does, although `time.monotonic` does not."""
_read_clock_ns: Final[Callable[[int], int]] = getattr(time, "clock_gettime_ns", lambda _: time.monotonic_ns())
_MACOS_OPEN_MAX: Final = 10_240


def require_linux(what: str) -> None:
    """Raise InvalidRequest on macOS and Windows."""
    if not IS_LINUX:
        raise InvalidRequest(f"{what} needs Linux: run it on a board, or in a virtual machine with Linux")


def require_posix(what: str) -> None:
    """Raise InvalidRequest on Windows."""
    if not IS_POSIX:
        raise InvalidRequest(f"{what} needs Linux or macOS: run it on a board, or in WSL")


def uptime_ms() -> int:
    """Return the milliseconds since boot. Suspended time counts, so a suspend is not mistaken for a clock jump."""
    return _read_clock_ns(_UPTIME_CLOCK) // 1_000_000


def is_personal_computer() -> bool:
    """Return whether this is an x86 machine, or runs macOS or Windows."""
    return not IS_LINUX or any_os.uname().machine in {"x86_64", "i686"}


def c_function(name: str) -> Callable[..., int] | None:
    """Return a function of the C library, or None if this system lacks it."""
    return getattr(ctypes.CDLL(None), name, None) if IS_POSIX else None


def after_fork(callback: Callable[[], None]) -> None:
    """Call `callback` first in every forked child. Windows cannot fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=callback)


def around_fork(before: Callable[[], None], after: Callable[[], None]) -> None:
    """Call `before` whenever this process is about to fork, and then `after` in both processes."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=before, after_in_parent=after, after_in_child=after)


def user_id() -> int | None:
    """Return the effective user id. Windows has none."""
    return os.geteuid() if hasattr(os, "geteuid") else None


def open_file_limit() -> int:
    """Return how many files this process may have open."""
    if _resource is None:
        return sys.maxsize
    soft: int = _resource.getrlimit(_resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if soft == _resource.RLIM_INFINITY else soft


def raise_open_file_limit(count: int) -> None:
    """Raise the limit on open files to `count`, as far as permitted."""
    # macOS may report no hard limit, and yet refuse more than its OPEN_MAX.
    for wanted in (count, min(count, _MACOS_OPEN_MAX)):
        if open_file_limit() < wanted:
            hard = _resource.getrlimit(_resource.RLIMIT_NOFILE)[1]
            most = wanted if hard == _resource.RLIM_INFINITY else min(wanted, hard)
            with suppress(ValueError):
                _resource.setrlimit(_resource.RLIMIT_NOFILE, (most, hard))
