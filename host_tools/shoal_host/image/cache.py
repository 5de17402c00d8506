"""Keeps the results of slow build steps."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path


def default_cache() -> Path:
    """The user's cache directory for images."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "shoal"


def cached(
    cache: Path, name: str, inputs: object, make: Callable[[Path], None], *, refresh: bool = False
) -> Path:
    """The directory that `make` fills for these inputs. An interrupted step leaves nothing that is used later.

    The caller holds the lock of the cache.
    """
    directory = cache / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}"
    if refresh or not directory.exists():
        unfinished, replaced = cache / "unfinished", cache / "replaced"
        for each in filter(Path.exists, (unfinished, replaced)):
            shutil.rmtree(each)
        unfinished.mkdir()
        make(unfinished)
        if directory.exists():
            directory.rename(replaced)
        unfinished.rename(directory)
    return directory
