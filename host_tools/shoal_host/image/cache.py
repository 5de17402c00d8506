"""Keeps the results of slow build steps."""

from __future__ import annotations

import hashlib
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path


def default_cache() -> Path:
    """The user's cache directory for images."""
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
    """The directory that `make` fills for these inputs. An interrupted step leaves nothing that is used later.

    Only the `keep` most recently used entries of this name remain. The caller holds the lock of the cache.
    """
    directory = cache / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}"
    if refresh or not directory.exists():
        unfinished = cache / "unfinished"
        _remove(unfinished)
        unfinished.mkdir()
        make(unfinished)
        _remove(directory)
        unfinished.rename(directory)
    # The kernel's own timestamps are too coarse to order entries.
    os.utime(directory, ns=(time.time_ns(),) * 2)
    for old in [entry for entry in entries(cache, name) if entry != directory][keep - 1 :]:
        _remove(old)
    return directory


def entries(cache: Path, name: str) -> list[Path]:
    """The entries of this name, the most recently used first."""
    found = (entry for entry in cache.iterdir() if entry.name.rpartition("-")[0] == name)
    return sorted(found, key=lambda entry: entry.stat().st_mtime_ns, reverse=True)


def _remove(directory: Path) -> None:
    """Remove an entry. It is renamed first, so that an interruption does not leave half an entry."""
    replaced = directory.with_name("replaced")
    if replaced.exists():
        shutil.rmtree(replaced)
    if directory.exists():
        shutil.rmtree(directory.rename(replaced))
