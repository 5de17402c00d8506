"""The limit on open files. It limits the number of stores, because every start must open all of them."""

from __future__ import annotations

import resource
import sys
from typing import Final

FILES_A_STORE: Final = 3
"""A store needs its database and SQLite's two auxiliary files."""
OTHER_FILES: Final = 64
"""The files that a node needs apart from stores and connections, with a margin."""


def allow_files(count: int) -> int:
    """Raise this process's limit to `count` files, as far as permitted. Returns the resulting limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= count:
        return count
    most = count if hard == resource.RLIM_INFINITY else min(count, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))
    return most


def stores_that_fit() -> int:
    """How many stores can be open at once."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else max(0, soft - OTHER_FILES) // FILES_A_STORE
