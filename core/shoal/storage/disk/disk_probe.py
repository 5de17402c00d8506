"""Checks that the disk responds. It only reads, because writing wears out flash."""

from __future__ import annotations

import errno
import mmap
import os
from pathlib import Path
from typing import Final

_BLOCK_BYTES: Final = 4096
"""A read size that satisfies the alignment of O_DIRECT on every disk."""


def read_past_cache(journal: Path) -> None:
    """Read one journal block, bypassing the page cache if the file system allows it. Blocks, and raises OSError."""
    segment = min(journal.glob("*.seg"), default=None)
    if segment is None:
        return
    try:
        descriptor = os.open(segment, os.O_RDONLY | os.O_CLOEXEC | getattr(os, "O_DIRECT", 0))
    except OSError as error:
        if error.errno == errno.EINVAL:  # for example tmpfs, which has no disk
            return
        raise
    try:
        with mmap.mmap(-1, _BLOCK_BYTES) as aligned:
            os.preadv(descriptor, [aligned], 0)
    finally:
        os.close(descriptor)
