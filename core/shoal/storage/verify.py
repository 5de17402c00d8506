"""Verifies the journal, the catalogue and each store's rows on disk, and reports where any damage is."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import closing
from pathlib import Path

import apsw
import msgspec

from shoal.errors import StorageError
from shoal.raft.log import Configuration, Kind
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.generation import CURRENT, DataLayout, require_restored
from shoal.storage.disk.page_cache import forget_cached
from shoal.storage.engine.engine import CATALOG, CHECKED_BYTES, STORES_DIGEST, store_file
from shoal.storage.journal.segment import Scan, SegmentError, scan
from shoal.storage.journal.segment_files import SegmentFiles
from shoal.storage.recovery import Lock
from shoal.storage.tables.database import open_connection, read_transaction
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import CATALOG_MIGRATIONS
from shoal.storage.tables.verify_store import (
    FAILS,
    Bookmark,
    Effect,
    Findings,
    StoreVerifier,
    Verification,
    check_meta,
    check_structure,
)
from shoal.storage.transfer.install import pending_install

__all__ = ["Effect", "Findings", "GradualCheck", "Verification", "verify", "verify_catalogue", "verify_file"]

Progress = Callable[[str, int], None]
"""A callback that receives the kind of item being verified and the count so far. It may raise to cancel."""

STEP_ROWS = 128
"""The rows in one step of a `GradualCheck`, which takes a few milliseconds."""
STEP_CACHE_BYTES = 256 * 1024

_DAMAGED = (apsw.CorruptError, apsw.NotADBError, apsw.SQLError, ValueError, TypeError)
"""ValueError and TypeError occur if damage has turned a stored value into one of another type."""
_UNREADABLE = (*_DAMAGED, apsw.CantOpenError)


def _ignore_progress(_what: str, _count: int) -> None:
    """Ignore progress."""


def verify(data_dir: Path, *, progress: Progress = _ignore_progress) -> Verification:
    """Verify a data directory that no process uses. Raises DataDirLocked, StorageError."""
    current = data_dir / "db" / CURRENT
    if not current.exists():
        raise StorageError(f"{data_dir} holds no store; pass the node's data directory")
    with closing(Lock(data_dir)):
        found = Verification()
        install = pending_install(RealFiles(), DataLayout(data_dir))
        name = current.read_text(encoding="utf-8", errors="replace").strip()
        require_restored(name, data_dir)
        directory = data_dir / "db" / (name if install is None else install.generation)
        stores = verify_catalogue(directory / CATALOG, found)
        if install is None:
            _verify_journal(data_dir / "journal", _applied(directory, stores), found)
        else:
            found.notes.append(
                "a Raft snapshot was being installed: start the node to finish that, then verify again"
            )
        for name, created_index in stores:
            path = directory / store_file(name, created_index)
            if path.exists():
                verify_file(path, name, found, progress=progress)
            else:
                found.add(
                    f"store {name}",
                    f"{path.name} was not found; if the store has a data_dir of its own, verify while the node runs",
                )
        return found


def verify_catalogue(path: Path, found: Verification, vfs: str | None = None) -> list[tuple[str, int]]:
    """Verify the catalogue, and return each store's name and the index of the entry that created the store."""
    try:
        with closing(open_connection(path, cache_bytes=64 * 1024, vfs=vfs, read_only=True)) as connection:
            return _check_catalogue(connection, found)
    except _UNREADABLE as error:
        found.add(str(path), f"the file cannot be read: {error}", FAILS)
        return []


def _check_catalogue(connection: apsw.Connection, found: Verification) -> list[tuple[str, int]]:
    with read_transaction(connection):
        check_structure(connection, "the catalogue", found, len(CATALOG_MIGRATIONS))
        check_meta(connection, "the catalogue", found)
        stores = sorted((str(name), int(index)) for name, index in connection.execute("SELECT * FROM store"))
        kept = connection.execute("SELECT value FROM meta WHERE key=?", (STORES_DIGEST,)).fetchone()
    if kept is not None and kept[0] != row_digest(stores):
        found.add("the catalogue", "the list of stores does not match its digest")
    return stores


def _applied(directory: Path, stores: list[tuple[str, int]]) -> list[int]:
    """Return the index of the last applied log entry in each readable database."""
    applied = []
    # A store needs no entry from before the one that created it, so those entries count as applied.
    for path, begins_after in (
        (directory / CATALOG, 0),
        *((directory / store_file(name, index), index - 1) for name, index in stores),
    ):
        try:
            with closing(open_connection(path, cache_bytes=64 * 1024, read_only=True)) as connection:
                row = connection.execute("SELECT value FROM meta WHERE key='applied_index'").fetchone()
                applied.append(max(begins_after, int(row[0]) if row else 0))
        except _UNREADABLE:
            continue  # skip an unreadable database; a separate check reports it
    return applied


def verify_file(
    path: Path,
    name: str,
    found: Verification,
    *,
    progress: Progress = _ignore_progress,
    vfs: str | None = None,
    running: bool = False,
) -> None:
    """Verify one store's file on a separate connection, and add any problems to `found`.

    `running` means that the node is running. SQLite's integrity check is then skipped for a large file, because it
    would block WAL truncation for too long.
    """
    try:
        with closing(
            open_connection(path, cache_bytes=8 * 1024 * 1024, vfs=vfs, read_only=True)
        ) as connection:
            verifier = StoreVerifier(
                connection, f"store {name}", found, lambda: progress("events", found.events)
            )
            verifier.verify(structure=not running or path.stat().st_size <= CHECKED_BYTES)
    except (*_UNREADABLE, FileNotFoundError) as error:
        found.add(str(path), f"SQLite cannot read the file: {error}", FAILS)


class GradualCheck:
    """Verifies the file of `store`, or the catalogue if that is empty, in small steps while the node uses the file.

    It begins at `bookmark`, and advances it. Between steps no transaction is open.
    """

    def __init__(self, path: Path, store: str, bookmark: Bookmark, vfs: str | None) -> None:
        self._path = path
        self._where = f"store {store}" if store else "the catalogue"
        self._found = Findings()
        self._steps = self._run(bookmark, vfs, is_catalogue=not store)

    def step(self) -> tuple[list[tuple[str, Effect]], bool]:
        """Take the next step. Returns the description and effect of each new problem, and whether the file is finished.

        Blocks. Raises OSError or apsw.Error for trouble that is not damage, such as too many open files.
        """
        # `_run` yields False after each step, so True means that it has ended.
        finished = next(self._steps, True)
        effects, self._found.effects = self._found.effects, []
        return effects, finished

    def close(self) -> None:
        """Close the file."""
        self._steps.close()

    def _run(self, bookmark: Bookmark, vfs: str | None, *, is_catalogue: bool) -> Generator[bool]:
        path = self._path
        found = self._found
        try:
            forget_cached(path)
            with closing(
                open_connection(path, cache_bytes=STEP_CACHE_BYTES, vfs=vfs, read_only=True)
            ) as connection:
                if is_catalogue:
                    _check_catalogue(connection, found)
                    return
                verifier = StoreVerifier(
                    connection, self._where, found, bookmark=bookmark, slice_rows=STEP_ROWS
                )
                for _ in verifier.steps(structure=path.stat().st_size <= CHECKED_BYTES):
                    yield False
        except (*_DAMAGED, FileNotFoundError) as error:
            found.add(self._where, f"the file cannot be read: {error}", FAILS)


# -- the journal -----------------------------------------------------------------------------------


def _verify_journal(directory: Path, applied: list[int], found: Verification) -> None:
    """Verify the journal's segments, and check that none is missing and that the entries fit the databases."""
    files = RealFiles()
    paths = SegmentFiles(files, directory).paths() if directory.exists() else []
    known = len(found.problems)
    before: Scan | None = None
    first_index = 0
    last_index = 0
    is_witness = False
    for path in paths:
        found.segments += 1
        try:
            read = scan(files.read(path), last=path == paths[-1])
        except SegmentError as error:
            found.add(str(path), str(error))
            before = None
            continue
        found.records += len(read.records)
        if read.corrupt_at is not None:
            found.add(f"{path}, byte {read.corrupt_at}", "a record that was already durable is damaged")
        # Segments are numbered consecutively, and each header repeats the preceding segment's checksum as `chain`.
        if before is not None and (before.head.sequence + 1, before.checksum) != (
            read.head.sequence,
            read.head.chain,
        ):
            found.add(str(path), "the preceding segment is missing")
        _check_segment_end(path, read, found)
        first_index = first_index or read.head.first_index
        last_index = max([read.head.first_index - 1, *(each.index for each in read.records)])
        before = read if read.corrupt_at is None else None
        is_witness = is_witness or _names_witness(read)
    if is_witness:
        found.notes.append("this node is a witness: it keeps only the end of the journal, and no events")
    # Skip the comparison with the databases if a segment is damaged, to avoid reporting the same damage twice.
    elif len(found.problems) == known:
        _compare(directory, (first_index, last_index), applied, found)


def _names_witness(read: Scan) -> bool:
    """Return whether a configuration in the segment lists the node that wrote the segment as a witness."""
    own = (read.head.identity.node_id, read.head.identity.incarnation)
    entries = (each.payload for each in read.records if each.kind is Kind.CONFIGURATION)
    later = (msgspec.msgpack.decode(payload, type=Configuration) for payload in entries)
    members = (member for each in (read.head.configuration, *later) for member in each.members)
    return any(member.witness and (member.node_id, member.incarnation) == own for member in members)


def _check_segment_end(path: Path, read: Scan, found: Verification) -> None:
    missing = read.head.size - path.stat().st_size
    if missing > 0:
        found.add(
            str(path), f"the file was truncated: it is {missing:,} bytes shorter than when it was created"
        )
    if read.torn:
        found.notes.append(
            f"{path}: its last record, at byte {read.end}, is incomplete; the next start discards that record"
        )


def _compare(directory: Path, journal: tuple[int, int], applied: list[int], found: Verification) -> None:
    first, last = journal
    newest = max(applied, default=0)
    oldest = min(applied, default=0)
    if newest > last:
        found.add(
            str(directory),
            f"the journal ends at entry {last}, but a database is at entry {newest}: segments are missing",
        )
    elif first > oldest + 1:
        found.add(
            str(directory),
            f"the journal begins at entry {first}, but a database ends at entry {oldest}: segments are missing",
        )
    found.pending = max(0, last - oldest)
