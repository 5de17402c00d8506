"""Locates the generations of a node's databases. A generation is one complete set of database files.

`db/CURRENT` names the generation in use.

If a store is configured with its own directory, the first generation is directly in that directory, for compatibility
with older releases. Later generations are in subdirectories `g<number>`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from shoal.config import Config
from shoal.errors import StorageError
from shoal.storage.disk.files import Files

CURRENT = "CURRENT"
FIRST_GENERATION = "g1"
NO_GENERATION = "g0"
"""A placeholder for the name of the previous set of database files, used when no previous set exists."""
RESTORING = "restoring"
"""The content of the CURRENT file while a backup is being restored."""
_GENERATION = re.compile("g[0-9]+")


class BrokenDirectory(StorageError):
    """Files of a data directory are missing, or do not fit together."""


class DataLayout(msgspec.Struct, frozen=True):
    """The directories of a node's databases.

    `store_directory` maps a store's name to its configured directory, or to None if the store has none.
    """

    data_dir: Path
    store_directory: Callable[[str], Path | None] = lambda _: None
    other_directories: Sequence[Path] = ()
    """The directories that the configuration assigns to individual stores."""

    @property
    def root(self) -> Path:
        """The directory that contains all generations. A generation is one complete set of database files."""
        return self.data_dir / "db"

    @property
    def data_dirs(self) -> list[Path]:
        """The node's data directory, and the data directories that are configured for single stores."""
        return [self.data_dir, *(other.parent for other in self.other_directories)]

    @property
    def summaries(self) -> Path:
        """The directory that holds the precomputed summaries for time series queries."""
        return self.data_dir / "summaries"

    def directory(self, generation: str) -> Path:
        """Return the directory that holds one generation (a complete set) of the databases.

        It holds the catalogue, and every store that is not configured with a directory of its own.
        """
        return self.root / generation

    def of_store(self, generation: str, name: str) -> Path:
        """Return the directory that holds the file of store `name` in `generation`."""
        own = self.store_directory(name)
        return self.directory(generation) if own is None else _under(own, generation)

    def others(self, generation: str) -> list[Path]:
        """Return the directories outside the main data directory that hold databases of `generation`."""
        return [_under(each, generation) for each in self.other_directories]


def layout_of(config: Config) -> DataLayout:
    """Return the layout of the database directories that `config` specifies."""

    def directory_of(name: str) -> Path | None:
        own = config.store(name).data_dir
        return None if own == config.data_dir else own / "db"

    others = dict.fromkeys(directory_of(store.name) for store in config.stores)
    return DataLayout(config.data_dir, directory_of, [each for each in others if each is not None])


def _under(own: Path, generation: str) -> Path:
    return own if generation == FIRST_GENERATION else own / generation


def current_generation(files: Files, layout: DataLayout) -> str:
    """Return the name of the generation (set of database files) in use. Create one on the node's first start.

    Raises StorageError if the file CURRENT does not contain a valid name.
    """
    root = layout.root
    files.mkdir(root)
    if CURRENT not in files.names(root):
        files.mkdir(root / FIRST_GENERATION)
        write_current(files, root, FIRST_GENERATION)
        files.sync_dir(layout.data_dir)
    name = files.read(root / CURRENT).decode("ascii", "replace").strip()
    require_restored(name, layout.data_dir)
    if _GENERATION.fullmatch(name) is None:
        raise BrokenDirectory(
            f"{root / CURRENT} does not name a generation of the database, such as {FIRST_GENERATION}: "
            "first try to write the generation directory's name into this file"
        )
    files.mkdir(layout.directory(name))
    return name


def require_restored(name: str, data_dir: Path) -> None:
    """Raise StorageError if a restore is incomplete. `name` is the content of the file `db/CURRENT`."""
    if name.startswith(RESTORING):
        raise StorageError(
            f"the restore into {data_dir} is incomplete: run the same `shoal restore` once more, "
            "or `shoal salvage` if that was interrupted"
        )


def next_generation(name: str) -> str:
    """Return the name of the database directory that follows `name`, such as `g2` after `g1`."""
    return f"g{int(name[1:]) + 1}"


def write_current(files: Files, root: Path, name: str) -> None:
    """Atomically record `name` as the current generation (the directory of databases that is in use)."""
    files.sync_dir(root)  # Otherwise a power cut could keep the record and lose the directory that it names.
    write_atomically(files, root / CURRENT, name.encode())


def write_atomically(files: Files, path: Path, content: bytes) -> None:
    """Write a small file atomically and durably."""
    temporary = path.with_name(path.name + ".new")
    if temporary.name in files.names(path.parent):
        files.unlink(temporary)
    fd = files.create(temporary)
    try:
        files.write(fd, content, 0)
        files.sync_data(fd)
    finally:
        files.close(fd)
    files.replace(temporary, path)
    files.sync_dir(path.parent)
