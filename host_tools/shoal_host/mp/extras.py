"""Explains how to install the optional packages of `shoal mp`."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shoal_host.terminal.exits import USAGE, Failure

_EXTRAS: Final = {"esptool": "esp", "littlefs": "mp", "mpremote": "mp", "mpy_cross": "mp", "serial": "mp"}


@contextmanager
def explaining_extras() -> Iterator[None]:
    """Turn the failed import of an optional package into a Failure that names the command to install it."""
    try:
        yield
    except ModuleNotFoundError as error:
        module = (error.name or "").partition(".")[0]
        if module not in _EXTRAS:
            raise
        install = f"{shlex.quote(sys.executable)} -m pip install -c constraints.txt -e '.[{_EXTRAS[module]}]'"
        raise Failure(
            f"the module {module} is missing. In your clone of shoal, run: {install}", USAGE
        ) from error
