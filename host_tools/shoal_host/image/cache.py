"""Caches the results of slow build steps."""

from __future__ import annotations

import hashlib
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path


def default_cache() -> Path:
    """Return the user's cache directory for image builds."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "shoal"


def cached(
    cache: Path,
    name: str,
    inputs: object,
    make: Callable[[Path], None],
    *,
    refresh: bool = False,
    keep: int = 3,
) -> Path:
    """Return the cache directory for `name` and `inputs`, calling `make` to fill it if necessary.

    The output of an interrupted `make` is never reused, and the entry that it was to replace stays. Only the `keep`
    most recently used entries for `name` are kept. The caller must hold the cache's lock.
    """
    directory = cache / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}"
    previous = directory.with_name(f"previous-{directory.name}")
    if previous.exists() and not directory.exists():  # a refresh was interrupted between its two renames
        previous.rename(directory)
    _remove(previous)
    if refresh or not directory.exists():
        unfinished = cache / "unfinished"
        _remove(unfinished)
        unfinished.mkdir()
        try:
            make(unfinished)
        except Exception:
            _remove(unfinished)  # It may have filled the disk.
            raise
        if directory.exists():
            directory.rename(previous)
        unfinished.rename(directory)
        _remove(previous)
    # Set the mtime explicitly, because the kernel's automatic timestamps are too coarse to order the entries.
    os.utime(directory, ns=(time.time_ns(),) * 2)
    for old in [entry for entry in entries(cache, name) if entry != directory][keep - 1 :]:
        _remove(old)
    return directory


def entries(cache: Path, name: str) -> list[Path]:
    """Return the cache entries for `name`, most recently used first."""
    found = (entry for entry in cache.iterdir() if entry.name.rpartition("-")[0] == name)
    return sorted(found, key=lambda entry: entry.stat().st_mtime_ns, reverse=True)


def _remove(directory: Path) -> None:
    """Remove a cache entry, renaming it first so that an interruption cannot leave a partial entry."""
    replaced = directory.with_name("replaced")
    if replaced.exists():
        shutil.rmtree(replaced)
    if directory.exists():
        shutil.rmtree(directory.rename(replaced))
