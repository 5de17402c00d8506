"""Keeps the cached packages of Debian recent, because a board gets security fixes only with a new image."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from shoal_host.image.cache import cached
from shoal_host.image.compilers import HOST_PYTHON, unpack_host_python
from shoal_host.image.downloads import unpack_debian
from shoal_host.image.sources import recipe
from shoal_host.terminal.exits import Failure, one_line

MAX_AGE_S: Final = 7 * 24 * 3600


class Download(NamedTuple):
    """A cache entry with unpacked packages, and the time of their download."""

    directory: Path
    time_s: float


def recent_packages(
    cache: Path, now_s: float, say: Callable[[str], None], *, refresh: bool
) -> tuple[Download, Download]:
    """Return the board's packages and the host's Python, and `say` their date. Raises Failure, OSError.

    Packages older than `MAX_AGE_S` are renewed if possible. With `refresh`, all must be renewed.
    """
    errors: list[Exception] = []

    def get(name: str, inputs: object, unpack: Callable[[Path], None], dated: str) -> Download:
        # The entry's own mtime is that of its last use. `dated` is a path in it that only the download writes.
        def make(directory: Path) -> None:
            unpack(directory)
            os.utime(directory / dated, (now_s, now_s))

        directory = cached(cache, name, inputs, make, refresh=refresh)
        # A date in the future comes from a wrong clock. After one failure, a second attempt would only cost time.
        if abs(now_s - (directory / dated).stat().st_mtime) > MAX_AGE_S and not errors:
            try:
                cached(cache, name, inputs, make, refresh=True)
            except (Failure, OSError) as error:
                errors.append(error)
        return Download(directory, (directory / dated).stat().st_mtime)

    wanted = recipe()
    debian = get("debian", (wanted.suite, wanted.packages), partial(unpack_debian, wanted), "packages")
    python = get("python", wanted.suite, unpack_host_python, HOST_PYTHON)
    say(f"Debian's packages are from {time.strftime('%Y-%m-%d', time.localtime(debian.time_s))}.")
    if errors:
        say(
            "warning: old packages could not be renewed, so this image may lack security fixes. Build it again with "
            f"--refresh when downloads work. The cause: {one_line(str(errors[0]))}"
        )
    return debian, python
