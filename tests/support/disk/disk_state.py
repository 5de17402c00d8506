"""The state of a disk at one point of a `WriteLog`, divided into durable and unsynced data."""

from __future__ import annotations

from tests.support.disk.write_log import ROOT, Entry, Link, Note, Rename, Resize, Sync, SyncDir, Unlink, Write

Change = Link | Unlink | Rename
Tree = dict[int, dict[str, int]]
"""Maps each directory to its entries (name -> id). Files and directories are identified by their `WriteLog` ids."""


class DiskState:
    """Replays a write log entry by entry."""

    def __init__(self) -> None:
        # The durable bytes of each file, and the operations on it since its last sync, by the file's id.
        self.contents: dict[int, bytearray] = {}
        self.unsynced: dict[int, list[Write | Resize]] = {}
        # The durable names, and the changes to them that no directory sync has covered yet.
        self.tree: Tree = {ROOT: {}}
        self.changes: list[Change] = []
        # The values of the `Note` entries so far.
        self.marks: list[object] = []
        # The latest (parent, name) of each file and directory, whether durable or not.
        self._places: dict[int, tuple[int, str]] = {}

    def advance(self, entry: Entry) -> None:
        """Apply the next recorded file operation to the simulated disk."""
        match entry:
            case Write() | Resize():
                self.unsynced[entry.node].append(entry)
            case Sync():
                self._sync(entry.node)
            case Note():
                self.marks.append(entry.value)
            case SyncDir():
                self._sync_dir(entry.node)
            case Link() | Unlink() | Rename():
                self._change(entry)

    def place(self, node: int) -> str:
        """Return the most recent path of the file or directory `node`, relative to the root."""
        names: list[str] = []
        while node != ROOT:
            node, name = self._places[node]
            names.append(name)
        return "/".join(reversed(names))

    def _change(self, change: Change) -> None:
        self.changes.append(change)
        if isinstance(change, Rename):
            self._places[change.node] = (change.to_parent, change.to_name)
        elif isinstance(change, Link):
            self._places[change.node] = (change.parent, change.name)
            if change.directory:
                self.tree[change.node] = {}
            else:
                self.contents[change.node] = bytearray()
                self.unsynced[change.node] = []

    def _sync(self, node: int) -> None:
        content = self.contents[node]
        for op in self.unsynced[node]:
            if isinstance(op, Write):
                put(content, op.offset, op.data)
            resize(content, op.size)
        self.unsynced[node] = []

    def _sync_dir(self, node: int) -> None:
        waiting: list[Change] = []
        for change in self.changes:
            if node in _directories(change):
                make(self.tree, change)
            else:
                waiting.append(change)
        self.changes = waiting


def make(tree: Tree, change: Change) -> None:
    """Apply a link, unlink or rename to `tree`."""
    names = tree[change.parent]
    match change:
        case Link():
            names[change.name] = change.node
        case Unlink():
            names.pop(change.name, None)
        case Rename():
            if names.get(change.name) == change.node:
                del names[change.name]
            tree[change.to_parent][change.to_name] = change.node


def put(content: bytearray, offset: int, data: bytes) -> None:
    """Write `data` into `content` at `offset`. A gap between the old end and `offset` is filled with zeros."""
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def resize(content: bytearray, size: int) -> None:
    """Truncate the content, or extend it with zeros."""
    del content[size:]
    content.extend(bytes(size - len(content)))


def _directories(change: Change) -> tuple[int, ...]:
    """Return the directories whose sync makes `change` durable. For a rename, syncing either one is enough."""
    return (change.parent, change.to_parent) if isinstance(change, Rename) else (change.parent,)
