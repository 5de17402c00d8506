"""Randomly chooses, from a seed, which unsynced changes survive a simulated power cut.

The choice is made separately for each file and directory, because bugs tend to appear when one file survives and
another is lost.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, Literal

from tests.support.disk.disk_state import put, resize
from tests.support.disk.write_log import SECTOR, Resize, Write

Fate = Literal["lost", "kept", "prefix", "writes", "sectors"]
"""Which of a file's unsynced writes survive a power cut.

"lost": none. "kept": all. "prefix": the first few, and part of the next. "writes" and "sectors": a random subset of the
writes or of their sectors.
"""

FATES: Final[tuple[Fate, ...]] = ("lost", "kept", "prefix", "writes", "sectors")
_WHOLE: Final = -1
"""A mask with every bit set: all sectors of a write."""


def surviving_changes(fate: Fate, count: int, rng: random.Random) -> list[bool]:
    """Choose which of a directory's unsynced changes survive. Each change is atomic."""
    match fate:
        case "lost":
            return [False] * count
        case "kept":
            return [True] * count
        case "prefix":
            length = rng.randrange(count + 1)
            return [number < length for number in range(count)]
        case "writes" | "sectors":
            return [rng.random() < 0.5 for _ in range(count)]


def surviving_bytes(
    durable: bytearray, waiting: Sequence[Write | Resize], fate: Fate, rng: random.Random
) -> tuple[bytearray, int]:
    """Return a file's bytes after the power cut, and how many unsynced operations at least partly survived."""
    if fate == "lost":
        return durable, 0
    masks, sizes_kept = _choose(durable, waiting, fate, rng)
    return _rebuild(durable, waiting, masks, sizes_kept), sum(mask != 0 for mask in masks)


def _choose(
    durable: bytearray, waiting: Sequence[Write | Resize], fate: Fate, rng: random.Random
) -> tuple[list[int], int]:
    """Choose which unsynced writes and file size changes survive a simulated power cut.

    Returns a bit mask of the surviving sectors for each write, and the number of surviving size changes. Size changes
    survive in order and independently of the data, because the file system journals them.
    """
    count = len(waiting)
    if fate == "kept":
        return [_WHOLE] * count, count
    if fate == "prefix":
        length = rng.randrange(count)
        masks = [_WHOLE] * length + [_sectors(waiting[length], rng)] + [0] * (count - length - 1)
        return masks, _size_changes(durable, waiting[: length + rng.randrange(2)])
    if fate == "writes":
        likely = rng.choice((0.1, 0.5, 0.9))
        masks = [_WHOLE if rng.random() < likely else 0 for _ in waiting]
    else:
        masks = [_sectors(op, rng) for op in waiting]
    changes = _size_changes(durable, waiting)
    return masks, changes if rng.random() < 0.5 else rng.randrange(changes + 1)


def _sectors(op: Write | Resize, rng: random.Random) -> int:
    """Return a bit mask that randomly selects about a quarter, a half or three quarters of a write's sectors."""
    if isinstance(op, Resize):
        return _WHOLE
    count = len(op.data) // SECTOR
    some = rng.getrandbits(count)
    others = rng.getrandbits(count)
    return rng.choice((some, some & others, some | others))


def _size_changes(durable: bytearray, waiting: Sequence[Write | Resize]) -> int:
    sizes = [len(durable), *(op.size for op in waiting)]
    return sum(a != b for a, b in pairwise(sizes))


def _rebuild(
    durable: bytearray, waiting: Sequence[Write | Resize], masks: Sequence[int], sizes_kept: int
) -> bytearray:
    """Return a copy of the file content `durable` with the operations that survived the power cut applied.

    Data beyond the resulting file size is dropped. Gaps left by lost writes read as zeros.
    """
    content = bytearray(durable)
    # `cached` is the size that the program saw, and `size` the one that survives. No write survives at or beyond the
    # offset `ceiling`.
    cached = size = len(durable)
    ceiling: int | None = None
    changes = 0
    for op, mask in zip(waiting, masks, strict=True):
        changes += op.size != cached
        if changes <= sizes_kept:
            size = op.size
        if isinstance(op, Write):
            _put_sectors(content, op, mask, ceiling)
        elif op.size < cached and changes <= sizes_kept:
            del content[op.size :]
        elif op.size < cached:
            # This truncation was lost in the power cut. Later writes beyond the truncated size are lost too, because
            # they went to new disk blocks that the surviving file does not use.
            ceiling = op.size if ceiling is None else min(ceiling, op.size)
        cached = op.size
    resize(content, size)
    return content


def _put_sectors(content: bytearray, write: Write, mask: int, ceiling: int | None) -> None:
    if mask == _WHOLE and ceiling is None:
        put(content, write.offset, write.data)
        return
    for start in range(0, len(write.data), SECTOR):
        beyond = ceiling is not None and write.offset + start >= ceiling
        if mask >> (start // SECTOR) & 1 and not beyond:
            put(content, write.offset + start, write.data[start : start + SECTOR])
