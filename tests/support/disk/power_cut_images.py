"""Builds disk images from a `WriteLog`. Each is a directory in a state that a power cut could leave behind.

An image contains everything that was synced before the cut. A random seed decides which unsynced changes survive. For
speed, each image overwrites the files of the previous image in place.
"""

# A *cut* is the number of log entries before the power fails, and a *node* is the id of a file or directory. After
# those entries, a `DiskState` has what is durable and what is not:
#
# - `tree` maps each directory to its durable names and their nodes, so a node that is no key of it is a file. `changes`
#   has the unsynced creations, removals and renames, which `make` applies to a tree.
# - `contents` has each file's durable bytes, and `unsynced` its later writes and changes of size.

from __future__ import annotations

import os
import random
import shutil
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from shoal.base.portable.files import open_file, write_at
from tests.support.disk.disk_state import Change, DiskState, Tree, make
from tests.support.disk.fates import FATES, Fate, surviving_bytes, surviving_changes
from tests.support.disk.write_log import ROOT, Entry, Write, WriteLog


class Decision(NamedTuple):
    """What a simulated power cut did to `path`: `kept` of its `total` unsynced changes survived.

    `size` is the file's size, or None for a directory.
    """

    path: str
    fate: Fate
    """The rule that chose the surviving changes, such as "lost" (none) or "kept" (all)."""
    kept: int
    total: int
    size: int | None


@dataclass(frozen=True, slots=True)
class Image:
    """A copy of a directory, at `path`, in the state in which a simulated power cut left it.

    `marks` holds the markers that the test added to the write log before the cut.
    """

    path: Path
    cut: int
    seed: int
    marks: Sequence[object]
    decisions: Sequence[Decision]
    last: Entry | None

    def describe(self) -> str:
        """Describe which unsynced writes this disk image lost, and how to reproduce it with `build_image`."""
        lines = [f"image seed {self.seed}, cut after {self.cut} entries, the last {_brief(self.last)}"]
        for path, fate, kept, total, size in self.decisions:
            what = "names" if size is None else f"writes, size {size}"
            lines.append(f"  {path or '.'}: {fate}, {kept} of {total} unsynced {what}")
        return "\n".join(lines)


def images(log: WriteLog, target: Path, count: int, seed: int) -> Iterator[Image]:
    """Yield `count` disk images, each as left by a power cut at a different point in `log`.

    All images are built in `target`, so close an image's files before requesting the next image.
    """
    cuts = log.cuts()
    rng = random.Random(seed)
    state = DiskState()
    done = 0
    for number in range(count):
        # Divide the cuts into `count` equal parts, and take a random one from each. They never go backwards, so one
        # replay of the log serves all images.
        cut = cuts[int((number + rng.random()) * len(cuts) / count)]
        for entry in log.entries[done:cut]:
            state.advance(entry)
        done = cut
        yield _build(log, state, cut, seed * 1_000_000 + number, target)


def build_image(log: WriteLog, target: Path, cut: int, seed: int) -> Image:
    """Build a directory as a power cut might leave it after the first `cut` entries of `log`.

    `seed` decides which unsynced changes survive. To reproduce an image, pass its `Image.seed`.
    """
    state = DiskState()
    for entry in log.entries[:cut]:
        state.advance(entry)
    return _build(log, state, cut, seed, target)


def _build(log: WriteLog, state: DiskState, cut: int, seed: int, target: Path) -> Image:
    target.mkdir(parents=True, exist_ok=True)
    builder = _Builder(state, seed)
    builder.directory(str(target), ROOT)
    last = log.entries[cut - 1] if cut else None
    return Image(target, cut, seed, tuple(state.marks), builder.decisions, last)


class _Builder:
    """Builds one image from a disk state, and records its random decisions."""

    def __init__(self, state: DiskState, seed: int) -> None:
        self._state = state
        self._rng = random.Random(seed)
        self.decisions: list[Decision] = []
        self._tree = self._names()

    def _names(self) -> Tree:
        """Return the directory tree after the cut: the durable names, with the unsynced changes that survive."""
        state = self._state
        if not state.changes:
            return state.tree
        tree = {node: dict(names) for node, names in state.tree.items()}
        by_directory: dict[int, list[Change]] = {}
        for change in state.changes:
            by_directory.setdefault(change.parent, []).append(change)
        for node, changes in by_directory.items():
            fate = self._rng.choice(FATES)
            survives = surviving_changes(fate, len(changes), self._rng)
            for change, kept in zip(changes, survives, strict=True):
                if kept:
                    make(tree, change)
            self.decisions.append(Decision(state.place(node), fate, sum(survives), len(changes), None))
        return tree

    def directory(self, path: str, node: int) -> None:
        """Make the directory at `path` match the image, replacing its current contents."""
        names = self._tree[node]
        with os.scandir(path) as found:
            present = {entry.name: entry.is_dir() for entry in found}
        for name, is_directory in present.items():
            if name not in names or is_directory != (names[name] in self._tree):
                _remove(f"{path}/{name}", is_directory=is_directory)
        for name, child in names.items():
            place = f"{path}/{name}"
            if child not in self._tree:
                _write_file(place, self._content(child))
                continue
            Path(place).mkdir(exist_ok=True)
            self.directory(place, child)

    def _content(self, node: int) -> bytearray:
        durable = self._state.contents[node]
        waiting = self._state.unsynced[node]
        if not waiting:
            return durable
        fate = self._rng.choice(FATES)
        content, kept = surviving_bytes(durable, waiting, fate, self._rng)
        self.decisions.append(Decision(self._state.place(node), fate, kept, len(waiting), len(content)))
        return content


def _brief(entry: Entry | None) -> str:
    if isinstance(entry, Write):
        return f"Write(node={entry.node}, offset={entry.offset}, {len(entry.data)} bytes, size={entry.size})"
    return textwrap.shorten(repr(entry), 120)


def _remove(place: str, *, is_directory: bool) -> None:
    if is_directory:
        shutil.rmtree(place)
    else:
        Path(place).unlink()


def _write_file(place: str, content: bytearray) -> None:
    fd = open_file(place, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        if content:
            write_at(fd, content, 0)
        os.ftruncate(fd, len(content))
    finally:
        os.close(fd)
