"""Replaces the old set of database files with a new set, and resets the journal to match.

The switch changes several files, so it first writes an intent record to `db/INSTALL`, atomically and durably. From then
on the switch is certain to finish: the remaining steps are idempotent, and a node repeats them after a power cut.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from shoal.raft.log import Configuration
from shoal.storage.disk.files import Files
from shoal.storage.disk.generation import BrokenDirectory, DataLayout, write_atomically, write_current
from shoal.storage.engine.engine import remove_database, store_file
from shoal.storage.journal.journal import Journal

INSTALL = "INSTALL"
AWAITING_COPY = "HOLLOW"
"""The name of a marker file: the node has set its databases aside, and awaits a copy from the leader."""


class Install(msgspec.Struct, frozen=True, array_like=True):
    """The content of the file `db/INSTALL`, which describes a switch to a new set of database files.

    - `generation` is the name of the new set, which is durable up to log entry `index`.
    - `replaces` is the name of the old set.
    - `old_stores` lists the stores whose old files must be removed. Each store may have its own directory.
    """

    index: int
    term: int
    configuration: Configuration
    configuration_index: int
    generation: str
    replaces: str
    old_stores: Sequence[tuple[str, int]]


def write_intent(files: Files, layout: DataLayout, install: Install) -> None:
    """Write the file `db/INSTALL`. Once it exists, the switch to the new databases completes even after a crash.

    The new files and directories must be durable already.
    """
    write_atomically(files, layout.root / INSTALL, msgspec.msgpack.encode(install))


def pending_install(files: Files, layout: DataLayout) -> Install | None:
    """Return the unfinished install that the file `db/INSTALL` describes, or None if there is no such file."""
    path = layout.root / INSTALL
    if not path.exists():
        return None
    try:
        return msgspec.msgpack.decode(files.read(path), type=Install)
    except msgspec.MsgspecError as error:
        raise BrokenDirectory(f"{path} is damaged ({error})") from error


def complete(files: Files, layout: DataLayout, journal: Journal, install: Install) -> None:
    """Switch to the new database files that `db/INSTALL` names. This also resumes an interrupted switch.

    The old databases must be closed. Raises DiskFull or OSError, in which case the node resumes the switch at its next
    start.
    """
    journal.reset_to(install.index, install.term, install.configuration, install.configuration_index)
    write_current(files, layout.root, install.generation)
    root = layout.root
    for name, created_index in install.old_stores:
        _remove_database(files, layout.of_store(install.replaces, name) / store_file(name, created_index))
    empty(files, layout.directory(install.replaces))
    _remove_directory(files, layout.directory(install.replaces))
    if AWAITING_COPY in files.names(root):
        files.unlink(root / AWAITING_COPY)
    files.unlink(root / INSTALL)  # last, because this file marks the install as unfinished
    files.sync_dir(root)


def empty(files: Files, directory: Path) -> None:
    """Remove all files from a directory that only this node uses."""
    if directory.exists():
        for name in files.names(directory):
            files.unlink(directory / name)


def _remove_database(files: Files, path: Path) -> None:
    """Remove a database with its WAL and shared memory files, and its directory if that is then empty."""
    if not path.parent.exists():
        return
    remove_database(files, path)
    files.sync_dir(path.parent)
    _remove_directory(files, path.parent)


def _remove_directory(files: Files, directory: Path) -> None:
    if directory.exists() and not files.names(directory):
        files.rmdir(directory)
        files.sync_dir(directory.parent)
