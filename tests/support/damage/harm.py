"""Damages the files of a data directory at random, as a worn memory card does."""

from __future__ import annotations

import errno
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

from shoal.salvage.sources import RawFile, open_source
from tests.support.damage.past import Image

BLOCK: Final = 4096
KINDS: Final = (
    "zero",
    "zero",
    "flip",
    "flip",
    "flip",
    "stale",
    "stale",
    "cut",
    "unreadable",
    "noise",
    "moved",
)


class FailingSource:
    """A file in which some blocks give read errors."""

    def __init__(self, source: RawFile, blocks: set[int]) -> None:
        self._source, self._blocks = source, blocks
        self.size = source.size

    def read(self, offset: int, length: int) -> bytes:
        if any(offset // BLOCK <= block <= (offset + length - 1) // BLOCK for block in self._blocks):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return self._source.read(offset, length)


@dataclass
class Harm:
    """Damaged files, and what was done to them.

    A block in `unreadable` is filled with ones in `files`, so that a reader that evades the error gains nothing.
    """

    files: Image
    done: list[str] = field(default_factory=list)
    stale: set[str] = field(default_factory=set)
    unreadable: dict[str, set[int]] = field(default_factory=lambda: defaultdict(set))

    @contextmanager
    def open(self, path: Path) -> Iterator[RawFile]:
        """Open a file below any directory that `files` were written to."""
        blocks = [blocks for name, blocks in self.unreadable.items() if str(path).endswith(name)]
        with open_source(path) as source:
            yield FailingSource(source, blocks[0]) if blocks else source

    def strike(self, random: Random, kind: str, name: str, block: int, earlier: Sequence[Image]) -> None:
        """Do damage of one kind to a file, at or from a block."""
        data, start = bytearray(self.files[name]), block * BLOCK
        if start >= len(data):
            return
        length = min(BLOCK * random.choice((1, 1, 1, 1, 2, 4)), len(data) - start)
        match kind:
            case "zero":
                data[start : start + length] = bytes(length)
            case "noise":
                data[start : start + length] = random.randbytes(length)
            case "unreadable":
                self.unreadable[name] |= set(range(block, block + -(-length // BLOCK)))
            case "flip":
                used = [at for at in range(start, min(start + BLOCK, len(data))) if data[at]] or [start]
                start, length = random.choice(used[: random.choice((12, BLOCK, BLOCK, BLOCK))]), 1
                data[start] ^= 1 << random.randrange(8)
            case "stale":
                states = dict.fromkeys(image.get(name, b"")[start : start + length] for image in earlier)
                older = [each for each in states if each and each != data[start : start + length]]
                data[start : start + length] = random.choice(older or [b""]).ljust(length, b"\0")
                self.stale.add(name)
            case "moved":  # a write that was meant for another block
                other = random.randrange(-(-len(data) // BLOCK)) * BLOCK
                data[start : start + length] = data[other : other + length].ljust(length, b"\0")
                self.stale.add(name)
            case "cut":
                start += random.choice((0, 0, random.randrange(min(length, BLOCK))))
                length = len(data) - start
                del data[start:]
        # A block stays unreadable even if later damage gives it its original content.
        for each in self.unreadable.get(name, ()):
            part = slice(each * BLOCK, (each + 1) * BLOCK)
            data[part] = b"\xff" * len(data[part])
        self.files[name] = bytes(data)
        self.done.append(f"{kind} {name} block {block} ({length} bytes from {start})")


def harm(
    random: Random, files: Image, earlier: Sequence[Image], groups: Callable[[str], Sequence[Sequence[int]]]
) -> Harm:
    """Damage between one and eight places.

    `groups` sorts the blocks of a file by their purpose, so that a small table is hit as often as a large one.
    """
    result = Harm(dict(files))
    names = [name for name, content in files.items() if content]
    for _ in range(random.choice((1, 1, 1, 1, 2, 2, 3, 8))):
        (name,) = random.choices(names, [_weight(name) for name in names])
        blocks: Sequence[int] = range(-(-len(files[name].rstrip(b"\0")) // BLOCK) or 1)
        if groups(name) and random.random() < 0.5:
            blocks = random.choice(groups(name))
        kind = random.choice(KINDS)
        # The small files are replaced as a whole by a rename, so their blocks have no earlier content.
        if kind in ("stale", "moved") and not name.endswith((".db", "-wal", ".seg")):
            kind = "flip"
        result.strike(random, kind, name, random.choice(blocks), earlier)
    return result


def _weight(name: str) -> int:
    if "main" in name:
        return 24 if name.endswith(".db") else 6
    return 4 if name.endswith((".db", ".seg")) else 1
