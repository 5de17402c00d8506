"""An ordered log of all operations on a directory, used to build the states that a power cut may leave.

In this module a "node" is an inode: a file or directory, independent of its names. A disk writes each sector
atomically, so a write is recorded as the full contents of every sector that it touched.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

SECTOR: Final = 512
ROOT: Final = 0
"""The inode number of the recorded directory itself, which always exists."""


class Link(NamedTuple):
    """The creation of a file or directory as `name` in the directory `parent`."""

    parent: int
    name: str
    node: int
    directory: bool


class Unlink(NamedTuple):
    """The removal of the entry `name` from the directory `parent`."""

    parent: int
    name: str


class Rename(NamedTuple):
    """An atomic rename, which replaces the target if it exists."""

    parent: int
    name: str
    to_parent: int
    to_name: str
    node: int


class Write(NamedTuple):
    """A write at `offset`. `data` is the new content of whole sectors, and `size` is the resulting file size."""

    node: int
    offset: int
    data: bytes
    size: int


class Resize(NamedTuple):
    """A change of the file's size, by truncating it or extending it with zeros."""

    node: int
    size: int


class Sync(NamedTuple):
    """A file sync, which makes the file's contents and size durable."""

    node: int


class SyncDir(NamedTuple):
    """A directory sync, which makes the directory's entries durable."""

    node: int


class Note(NamedTuple):
    """A note made by the test, such as an acknowledgement received or a request sent."""

    value: object


Entry = Link | Unlink | Rename | Write | Resize | Sync | SyncDir | Note


@dataclass(slots=True)
class WriteLog:
    """The recorded file operations, in order. Those before index `start` create the directory's initial contents."""

    entries: list[Entry] = field(default_factory=list)
    start: int = 0

    def cuts(self) -> list[int]:
        """Return the points at which power can be cut, each as the number of log entries before the cut.

        A `Note` changes nothing on disk, so cuts just before and just after it are equivalent. Only the later is
        returned.
        """
        end = len(self.entries)
        return [k for k in range(self.start, end) if not isinstance(self.entries[k], Note)] + [end]


@dataclass(slots=True)
class _Node:
    id: int
    content: bytearray | None
    """None for a directory."""
    children: dict[str, _Node] = field(default_factory=dict)


class Recorder:
    """Records file operations in a `WriteLog`, and tracks the current name and contents of every file.

    A caller must hold `lock` while it performs the real operation and records it. This keeps the log in the true order
    when several threads write.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.log = WriteLog()
        self.lock = threading.RLock()
        self._root = _Node(ROOT, None)
        self._nodes: list[_Node] = [self._root]

    def adopt(self) -> None:
        """Record the directory's existing contents as durable, so that every simulated power cut preserves them."""
        for path in sorted(self.root.rglob("*")):
            if path.is_dir():
                self.link(path, directory=True)
            else:
                node = self.link(path)
                self.write(node, 0, path.read_bytes())
                self.sync(node)
        for node_id in [node.id for node in self._nodes if node.content is None]:
            self.log.entries.append(SyncDir(node_id))
        self.log.start = len(self.log.entries)

    def node(self, path: Path) -> int:
        """Return the id of the file or directory at `path`, similar to an inode number. Raises KeyError if absent."""
        return self._find(path).id

    def size(self, node: int) -> int:
        """The file's present size."""
        return len(self._bytes(node))

    def link(self, path: Path, *, directory: bool = False) -> int:
        """Record the creation of a file or directory, and return its inode number."""
        parent = self._find(path.parent)
        node = _Node(len(self._nodes), None if directory else bytearray())
        self._nodes.append(node)
        parent.children[path.name] = node
        self.log.entries.append(Link(parent.id, path.name, node.id, directory))
        return node.id

    def unlink(self, path: Path) -> None:
        """Record a removed name."""
        parent = self._find(path.parent)
        del parent.children[path.name]
        self.log.entries.append(Unlink(parent.id, path.name))

    def rename(self, source: Path, target: Path) -> None:
        """Record an atomic rename."""
        parent = self._find(source.parent)
        to_parent = self._find(target.parent)
        node = parent.children.pop(source.name)
        to_parent.children[target.name] = node
        self.log.entries.append(Rename(parent.id, source.name, to_parent.id, target.name, node.id))

    def write(self, node: int, offset: int, data: bytes) -> None:
        """Record a write of `data` at `offset`, widened to whole sectors."""
        if not data:
            return
        content = self._bytes(node)
        end = offset + len(data)
        if len(content) < offset:
            content.extend(bytes(offset - len(content)))
        content[offset:end] = data
        first = offset - offset % SECTOR
        # `n + -n % SECTOR` rounds n up to a whole number of sectors.
        sectors = bytes(content[first : end + -end % SECTOR])
        padded = sectors.ljust(len(sectors) + -len(sectors) % SECTOR, b"\0")
        self.log.entries.append(Write(node, first, padded, len(content)))

    def resize(self, node: int, size: int) -> None:
        """Record a truncation or an extension."""
        content = self._bytes(node)
        if size == len(content):
            return
        del content[size:]
        content.extend(bytes(size - len(content)))
        self.log.entries.append(Resize(node, size))

    def sync(self, node: int) -> None:
        """Record that the contents and size of the file `node` are durable."""
        self.log.entries.append(Sync(node))

    def sync_dir(self, path: Path) -> None:
        """Record that the directory's entries are durable."""
        self.log.entries.append(SyncDir(self._find(path).id))

    def mark(self, value: object) -> None:
        """Add a marker with `value` to the log of writes, for example to note when an append was acknowledged."""
        self.log.entries.append(Note(value))

    def files(self) -> Iterator[tuple[Path, bytes]]:
        """Yield the current path and contents of every file, according to the log."""
        yield from _files(self.root, self._root)

    def _find(self, path: Path) -> _Node:
        node = self._root
        for part in path.relative_to(self.root).parts:
            node = node.children[part]
        return node

    def _bytes(self, node: int) -> bytearray:
        content = self._nodes[node].content
        if content is None:
            raise IsADirectoryError(f"node {node} is a directory")
        return content


def _files(path: Path, node: _Node) -> Iterator[tuple[Path, bytes]]:
    for name, child in node.children.items():
        if child.content is None:
            yield from _files(path / name, child)
        else:
            yield path / name, bytes(child.content)
