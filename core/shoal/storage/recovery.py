"""Locks and opens a data directory, replays the journal, and quarantines and rebuilds damaged databases.

Beside the small files of `shoal.system.node_files`, a data directory has:

journal/0000000000000001.seg ...  spare
db/CURRENT                name of the generation in use
db/g1/catalog.db  main-2.db ...   (a store's own `data_dir` holds its file instead)
db/g1/DAMAGE              the damaged parts of these databases, if any are known
db/g2/                    a generation that is being received as a Raft snapshot
db/INSTALL                intent record for switching to that generation
db/compacting             the temporary copy of a database that is being compacted
db/quarantine-1/          a damaged generation, kept for inspection
"""

# An ordinary start goes from `recover` through `open_storage` to `open_databases`, which replays the entries that
# SQLite had not committed. What happens to damaged databases depends on where else their data is:
#
# - If the journal still begins at entry 1, they are quarantined and rebuilt from it.
# - If the directory only caches a log in JetStream, it can be quarantined as a whole and filled again.
# - If another voter has databases, the node works with its damage until a copy arrives. If it cannot, it quarantines
#   its databases and starts *bare*, with empty ones into which nothing is replayed. A witness always starts bare.
# - Otherwise the node works with its damage, or refuses to start if that would be unsafe.
#
# Damage is unsafe if it is *misleading*, which means that it gives wrong results without an error.

from __future__ import annotations

import logging
import os
import platform
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import apsw
import msgspec

from shoal.base.findings import Finding
from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.base.portable.files import open_file
from shoal.base.portable.locks import lock, unlock
from shoal.base.portable.machine import require_posix
from shoal.base.processes import own
from shoal.config import Config
from shoal.errors import (
    ConfigError,
    DatabaseCorrupt,
    DataDirLocked,
    DiskFull,
    JournalCorrupt,
    ShoalError,
    StorageError,
)
from shoal.model.machine.feature_levels import LATEST_LEVEL, require_supported
from shoal.observe.advice import advise
from shoal.observe.incidents import Damaged
from shoal.raft.log import level_at
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import Files, RealFiles, make_directory
from shoal.storage.disk.free_space import Reserve, is_disk_full
from shoal.storage.disk.generation import (
    BrokenDirectory,
    DataLayout,
    current_generation,
    next_generation,
    write_atomically,
)
from shoal.storage.engine.damage import describe, is_corrupt
from shoal.storage.engine.engine import CATALOG, Engine, Settings, open_engine, remove_database
from shoal.storage.engine.soundness import check_ends
from shoal.storage.journal.journal import Journal, open_journal
from shoal.storage.journal.segment import Identity
from shoal.storage.journal.segment_files import SegmentFiles
from shoal.storage.node_setup import read_setup
from shoal.storage.tables.database import open_connection, read_meta
from shoal.storage.transfer.compaction import compact, remove_copies
from shoal.storage.transfer.install import AWAITING_COPY, INSTALL, complete, empty, pending_install
from shoal.system.node_files import CACHE, LOCK_FILE
from shoal.system.ownership import prepare_file, reason_of

JOURNAL_MENDED = Finding(
    "journal-mended",
    "warning",
    "old records of the journal were damaged and were dropped at this start; the databases have all their events",
    "The disk may be failing, so make a backup and replace it soon",
)
SUSPECT = "SUSPECT"
"""The name of a marker file. It means that the node has met damage, so the next start checks every page."""
DIVERGED = "DIVERGED"
"""The name of a marker file. It means that the databases beside it differ from the leader's and must not be served."""

_log = logging.getLogger("shoal.node")
_locked_here: set[Path] = set()
"""The directories that this process has locked. It serves only to give the right advice."""


class Lock:
    """An exclusive lock on a data directory, held until `close` is called or the process ends.

    Raises ConfigError for a directory that cannot be used, and DataDirLocked for one that is in use.
    """

    def __init__(self, data_dir: Path, files: Files | None = None) -> None:
        require_posix("opening a data directory")
        try:
            make_directory(files or RealFiles(), data_dir)
            prepare_file(data_dir / LOCK_FILE)
            self._fd = open_file(data_dir / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise ConfigError(
                "data_dir",
                f"{data_dir} cannot be used: {reason_of(error)}; choose another --data-dir, or fix its permissions",
            ) from error
        try:
            lock(self._fd)
        except BlockingIOError as error:
            os.close(self._fd)
            advice = "is in use by another process; stop that process, or choose another --data-dir"
            if data_dir.resolve() in _locked_here:
                advice = "is open in this process already; close that store first"
            raise DataDirLocked(f"{data_dir} {advice}") from error
        self._path = data_dir.resolve()
        _locked_here.add(self._path)
        own(self)

    def close(self) -> None:
        """Release the lock, even if a child process still has the file open."""
        unlock(self._fd)
        self._close_file()

    def inherited(self) -> None:
        """Close the lock file in a forked child process, so that the lock does not outlive a killed parent."""
        if self._fd >= 0:
            self._close_file()

    def _close_file(self) -> None:
        _locked_here.discard(self._path)
        fd, self._fd = self._fd, -1
        os.close(fd)


class Opened(msgspec.Struct):
    """A recovered data directory. `notes` are messages for the operator.

    `witness` means that the node keeps only a journal. `rebuilding` means that its databases differed from
    the leader's and are being copied again.
    """

    journal: Journal
    engine: Engine
    notes: list[str]
    witness: bool = False
    rebuilding: bool = False
    last_event_us: int = 0
    """The time of the last event, with clock corrections applied, or 0 if there are no events."""
    greatest_uuids: dict[str, bytes | None] = {}
    """Maps each store to its greatest event id that is a UUID."""

    @property
    def applied(self) -> int | None:
        """The last entry applied to the databases, or None if there are no databases."""
        return None if self.witness or self.rebuilding else self.engine.applied_index


def recover(config: Config, dependencies: Dependencies, layout: DataLayout, reserve: Reserve) -> Opened:
    """Open a node's data directory. Raises DataDirLocked, DiskFull, and any error that `open_storage` raises.

    If the disk is full, delete the preallocated `reserve` file to free space, and try again.
    """
    storage = config.storage
    attempt: Callable[[], Opened] = partial(
        open_storage,
        dependencies.files,
        layout,
        Settings(
            storage.commit_rows,
            storage.commit_bytes,
            storage.cache_bytes,
            storage.wal_limit_bytes,
            dependencies.vfs,
        ),
        partial(new_identity, config, dependencies.entropy),
        segment_bytes=storage.segment_bytes,
        floor_bytes=reserve.floor_bytes,
    )
    try:
        # This comes first, because the copy of an interrupted compaction may have filled the disk.
        interrupted = remove_copies(dependencies.files, layout)
        if _is_cache(config, dependencies.files):
            attempt = partial(_open_cache, attempt, dependencies.files, layout)
        try:
            opened = attempt()
        except Exception as error:
            if not is_disk_full(error) or not reserve.held:
                raise
            reserve.release()
            opened = attempt()
    except (JournalCorrupt, DatabaseCorrupt, BrokenDirectory) as error:
        advice = advise(Damaged(), read_setup(config, dependencies.installation))
        raise type(error)(f"{error.detail}. {advice}", **error.facts) from error
    except apsw.BusyError as error:
        raise DataDirLocked(
            f"a database of {config.data_dir} cannot be locked: close any program that has it open. "
            "If it is on a network share, choose a --data-dir on a local disk"
        ) from error
    except Exception as error:
        if not is_disk_full(error):
            raise
        free = dependencies.files.free_bytes(config.data_dir)
        raise DiskFull(
            f"{config.data_dir}: {free:,} bytes are free, too few to start; free some space, then start again"
        ) from error
    compact(dependencies.files, layout, opened.engine, interrupted=interrupted)
    return opened


def _is_cache(config: Config, files: Files) -> bool:
    """Return whether the data directory is a local cache of a JetStream log.

    In JetStream mode, write a marker file into a new directory. Raises ConfigError if the directory belongs to another
    mode or another JetStream cluster.
    """
    data_dir = config.data_dir
    marker = config.data_dir / CACHE
    if config.mode != "jetstream":
        if marker.exists():
            raise ConfigError(
                "mode",
                f"{data_dir} is the cache of a log in JetStream: start it with --mode jetstream, or choose another "
                f"--data-dir. If that log is lost, copy the directory, delete the file {CACHE} in the copy, and start "
                "a single node on the copy",
            )
        return False
    owner = (config.cluster_id or "").encode() + b"\n"
    if not marker.exists():
        if (data_dir / "journal").exists() or (data_dir / "db").exists():
            raise ConfigError(
                "data_dir",
                f"{data_dir} holds the data of a single node or a LAN cluster: choose an empty --data-dir. To move "
                "the data to JetStream, make a backup and run `shoal restore FILE --nats URL`",
            )
        write_atomically(files, marker, owner)
    elif (found := files.read(marker)) != owner:
        name = found.decode(errors="replace").strip()
        raise ConfigError(
            "cluster_id",
            f"{data_dir} is the cache of cluster {name!r}: pass that --cluster-id, or choose another --data-dir",
        )
    return True


def _open_cache(attempt: Callable[[], Opened], files: Files, layout: DataLayout) -> Opened:
    """Call `attempt` to open the local journal and databases, which are only a cache of the JetStream log.

    If they are unusable, move them to a quarantine directory and start with empty ones.
    """
    try:
        opened = attempt()
    except DiskFull:
        raise
    except StorageError as error:
        reason = str(error)
    else:
        if not opened.rebuilding:
            return opened
        opened.engine.close()
        opened.journal.close()
        reason = "its databases differed from the leader's"
    # Keep only one damaged cache, so delete the earlier quarantine directories. Search only inside the data directory,
    # because quarantine directories outside it may belong to another node.
    for earlier in sorted(layout.data_dir.glob("quarantine-[0-9]*")):
        remove_tree(files, earlier)
    _remove_summaries(files, layout)
    # Quarantine the journal last, so that a crash during this loop is harmless. The next start would still find the
    # journal, and either rebuild the databases from it or quarantine it.
    for directory in (*layout.other_directories, layout.root, layout.data_dir / "journal"):
        _quarantine(files, directory)
    opened = attempt()
    opened.notes.append(
        f"the cache could not be used ({reason}). No action is needed: it is filled again from JetStream. The old "
        f"files are in {layout.data_dir}/quarantine-*, which you can delete"
    )
    return opened


def open_storage(
    files: Files,
    layout: DataLayout,
    settings: Settings,
    new_identity: Callable[[], Identity],
    *,
    segment_bytes: int,
    floor_bytes: int,
) -> Opened:
    """Recover the whole data directory. Raises StorageError or a subclass."""
    # This is the content of `db/INSTALL`. If there is one, a switch to another generation was interrupted.
    install = pending_install(files, layout)
    generation = current_generation(files, layout) if install is None else install.generation
    directory = layout.directory(generation)
    opening = partial(
        open_journal,
        files,
        layout.data_dir / "journal",
        new_identity,
        segment_bytes=segment_bytes,
        floor_bytes=floor_bytes,
    )
    journal = _open_or_mend(opening, files, layout, generation, settings)
    notes = [*journal.notes]
    if (directory / DIVERGED).exists():
        _quarantine_and_await_copy(files, layout, generation)
        notes.append(
            f"{directory} differed from the leader's data; it was set aside and is copied again from the leader"
        )
    witness = _is_witness(journal)
    # A witness keeps no databases. Remove any that were created before the node learned of its role.
    if witness:
        _remove_databases(files, [directory, *layout.others(generation)])
    try:
        # Remove an interrupted copy of the databases first, because it may have filled the disk.
        _remove_interrupted_copy(files, layout, generation, journal)
        require_supported(journal.configuration.feature_level)
        if install is not None:
            complete(files, layout, journal, install)
            notes.append(
                f"the interrupted install of a Raft snapshot up to entry {install.index} was completed"
            )
        # `AWAITING_COPY` says that this node needs the leader's databases. Check it only after `complete`, which may
        # just have installed those databases.
        rebuilding = (layout.root / AWAITING_COPY).exists()
        engine = open_databases(files, journal, layout, generation, settings, bare=witness or rebuilding)
    except DatabaseCorrupt as error:
        damage = f"the database was damaged ({error.detail}); it was set aside and"
        # A journal that still begins at entry 1 can rebuild everything. `rebuilding` means that a copy is needed.
        rebuilding = journal.first_index != 1
        if not rebuilding:
            notes.append(f"{damage} rebuilt from the journal")
            _quarantine_all(files, layout, generation)
        elif _has_full_peer(journal):
            notes.append(f"{damage} is copied again from the leader")
            _quarantine_and_await_copy(files, layout, generation)
        else:
            journal.close()
            raise DatabaseCorrupt(
                f"{error.detail}. The node can neither work safely with this damage nor repair it"
            ) from error
        engine = open_databases(files, journal, layout, generation, settings, bare=rebuilding)
    except BaseException:
        journal.close()
        raise
    notes += [*engine.notes, *_notes_of_level(journal, engine)]
    return _opened(journal, engine, notes, witness=witness, rebuilding=rebuilding)


def _open_or_mend(
    opening: Callable[..., Journal], files: Files, layout: DataLayout, generation: str, settings: Settings
) -> Journal:
    """Open the journal. Cut off damaged records if the databases make them needless, or else raise JournalCorrupt."""
    directory = layout.directory(generation)
    has_data = (directory / CATALOG).exists()
    # Databases cannot vouch for the journal if they have diverged, are being replaced, or only cache JetStream.
    doubts = (directory / DIVERGED, layout.root / INSTALL, layout.data_dir / CACHE)
    if not has_data or any(each.exists() for each in doubts):
        return opening(may_create=not has_data)

    def applied() -> int:
        try:
            return int(_meta_of(directory / CATALOG, settings.vfs).get("applied_index", 0))
        except (apsw.Error, ValueError):
            return 0  # opening the databases reports it

    def engine_of(identity: Identity) -> Engine:
        return open_engine(directory, settings, identity, partial(layout.of_store, generation), files)

    try:
        return opening(may_create=False, applied=applied)
    except JournalCorrupt:
        from shoal.storage.engine.journal_mending import mend_journal  # late, to keep a sound node small

        if not mend_journal(files, SegmentFiles(files, layout.data_dir / "journal"), engine_of):
            raise
    journal = opening(may_create=False)
    journal.notes.append(str(JOURNAL_MENDED))
    journal.was_mended = True
    return journal


def _opened(journal: Journal, engine: Engine, notes: list[str], *, witness: bool, rebuilding: bool) -> Opened:
    """Build the result of recovery, including the latest event time and each store's greatest UUID."""
    last_event_us = max((store.last_event_us for store in engine.stores.values()), default=0)
    uuids = {name: store.greatest_uuid() for name, store in engine.stores.items()}
    return Opened(journal, engine, notes, witness, rebuilding, last_event_us, uuids)


def _remove_interrupted_copy(files: Files, layout: DataLayout, generation: str, journal: Journal) -> None:
    """Remove the files left by an interrupted local copy of the databases, with which releases up to 0.9 compacted.

    A partly received Raft snapshot is kept, because its transfer can be resumed.
    """
    later = next_generation(generation)
    directory = layout.directory(later)
    # A sole voter receives no Raft snapshot, and a local copy gets its catalogue last.
    if _is_alone(journal) or not (directory / CATALOG).exists():
        for each in (directory, *layout.others(later)):
            empty(files, each)


def _notes_of_level(journal: Journal, engine: Engine) -> list[str]:
    """Return the messages for the operator if an upgrade waits for its confirmation."""
    level = journal.configuration.feature_level
    if not OLDEST_RUNNING <= level < LATEST_LEVEL:
        return []
    # `shoal cluster confirm` first raises the feature level of the database files, and then that of the cluster. It was
    # interrupted between these steps.
    if engine.file_level > level:
        back = "the confirmation of the last update was interrupted, and the release before this one can no longer"
        return [f"{back} open the data of this node: run `shoal cluster confirm` again"]
    back = f"the data is at feature level {level}, so the release before this one can open it again"
    return [f"{back}; once you are sure that the update works, confirm it with `shoal cluster confirm`"]


def can_repair(journal: Journal) -> bool:
    """Return whether damaged databases could be rebuilt from the journal, or copied from another member."""
    return journal.first_index == 1 or _has_full_peer(journal)


def needs_copy_to_repair(journal: Journal) -> bool:
    """Return whether damaged databases could be copied from another member, but not rebuilt from the journal."""
    return journal.first_index != 1 and _has_full_peer(journal)


def _has_full_peer(journal: Journal) -> bool:
    """Return whether another voter has databases that this node could copy. Witnesses have none."""
    own = journal.identity.node_id
    return any(m.voter and not m.witness and m.node_id != own for m in journal.configuration.members)


def _is_witness(journal: Journal) -> bool:
    own = (journal.identity.node_id, journal.identity.incarnation)
    return any(m.witness and (m.node_id, m.incarnation) == own for m in journal.configuration.members)


def _remove_databases(files: Files, directories: Sequence[Path]) -> None:
    for directory in directories:
        for path in [directory / name for name in files.names(directory)] if directory.exists() else []:
            if path.is_file():
                files.unlink(path)


def open_databases(
    files: Files, journal: Journal, layout: DataLayout, generation: str, settings: Settings, *, bare: bool
) -> Engine:
    """Open the set of databases named `generation`.

    Unless `bare` is set, also replay the journal. Raises StorageError.
    """
    directory = layout.directory(generation)
    engine = open_engine(
        directory, settings, journal.identity, lambda name: layout.of_store(generation, name), files
    )
    try:
        if not bare:
            cached = (layout.data_dir / CACHE).exists()
            # A member works with its damage until a copy has arrived, unless the damage has stopped it.
            waits = needs_copy_to_repair(journal) and not (directory / SUSPECT).exists()
            # Without `keeps_damage`, any damage raises DatabaseCorrupt, upon which the callers replace the databases.
            keeps_damage = not cached and (waits or not can_repair(journal))
            _check(engine, keeps_damage=keeps_damage)
            _require_fit(journal, engine, layout)
            _catch_up(journal, engine, cached=cached, keeps_damage=keeps_damage)
            engine.save_damage()
            remove_orphans(files, engine, layout.others(generation))
    except BaseException as error:
        engine.close()
        if engine.damage_of(error) is not None:
            raise DatabaseCorrupt(f"{directory}: {error}") from error
        raise
    return engine


def _check(engine: Engine, *, keeps_damage: bool) -> None:
    """Look for damage. Raises DatabaseCorrupt, unless the node `keeps_damage` and can safely work with it."""
    suspect = engine.directory / SUSPECT
    engine.check(everything=suspect.exists())
    for damage in engine.damage:
        if not keeps_damage or damage.kind == "misleading":
            raise DatabaseCorrupt(f"{describe([damage])[0]} ({damage.what})")
    if keeps_damage:
        for store in engine.stores.values():
            check_ends(store.db.connection)
    engine.save_damage()
    suspect.unlink(missing_ok=True)


def _require_fit(journal: Journal, engine: Engine, layout: DataLayout) -> None:
    """Raise BrokenDirectory unless the journal continues where the databases end."""
    cause = "so the directory is damaged or was not copied as a whole"
    if engine.newest_applied > journal.last_index:
        raise BrokenDirectory(
            f"{engine.directory}: the database has entry {engine.newest_applied}, but the journal ends at "
            f"{journal.last_index}, {cause}"
        )
    if journal.first_index > engine.oldest_applied + 1:
        if own := ", ".join(map(str, layout.data_dirs[1:])):
            cause = (
                f"so first check that each store's own disk is mounted ({own}), and start again. "
                "If the node still refuses, its data is damaged or was not copied as a whole"
            )
        raise BrokenDirectory(
            f"{engine.directory}: the journal begins at entry {journal.first_index}, but the database ends at "
            f"{engine.oldest_applied}, {cause}"
        )


def _catch_up(journal: Journal, engine: Engine, *, cached: bool, keeps_damage: bool) -> None:
    """Replay the committed journal entries that the databases lack.

    `cached` means that the journal only caches a JetStream log, so all its entries are committed.
    """
    through = journal.last_index if cached else _committed(journal, engine)
    # Record the feature level in the database files before replaying. If the replay is interrupted, an older release
    # then refuses to open them.
    engine.raise_file_level(level_at(journal.configurations, through))
    try:
        _replay(journal, engine, through)
    except Exception as error:
        damage = engine.damage_of(error)
        if not keeps_damage or damage is None or damage.kind != "unreadable" or not damage.store:
            raise
        # The write that failed may be one that a damaged store does without, such as the removal of deleted rows.
        engine.note_damage(damage)
        engine.rollback()
        _replay(journal, engine, through)


def _replay(journal: Journal, engine: Engine, through: int) -> None:
    records = journal.read(engine.oldest_applied)
    level = level_at(journal.configurations, engine.oldest_applied)
    if engine.replay((record for record in records if record.index <= through), level):
        engine.commit()


def _committed(journal: Journal, engine: Engine) -> int:
    """Return the index of the last entry that is known to be committed in Raft.

    If this node is the only voter, every entry in its journal is committed. In a cluster, only the entries already
    applied to a database are known to be committed.
    """
    return journal.last_index if _is_alone(journal) else engine.newest_applied


def _is_alone(journal: Journal) -> bool:
    """Whether this node is the only voter."""
    voters = [(m.node_id, m.incarnation) for m in journal.configuration.members if m.voter]
    return voters == [(journal.identity.node_id, journal.identity.incarnation)]


def _quarantine_and_await_copy(files: Files, layout: DataLayout, generation: str) -> None:
    """Record that the node needs a copy of the leader's databases, and then quarantine the local databases."""
    write_atomically(files, layout.root / AWAITING_COPY, b"")
    _quarantine_all(files, layout, generation)


def _quarantine_all(files: Files, layout: DataLayout, generation: str) -> None:
    _remove_summaries(files, layout)
    for directory in (*layout.others(generation), layout.directory(generation)):
        _quarantine(files, directory)


def _remove_summaries(files: Files, layout: DataLayout) -> None:
    """Durably delete the time series summaries, because unusable databases may have given them wrong values."""
    if layout.summaries.is_dir():
        empty(files, layout.summaries)
        files.sync_dir(layout.summaries)


def _quarantine(files: Files, directory: Path) -> None:
    """Rename a database directory to `quarantine-<n>`, and create an empty one in its place."""
    root = directory.parent
    taken = files.names(root)
    number = next(n for n in range(1, len(taken) + 2) if f"quarantine-{n}" not in taken)
    if directory.exists():
        files.replace(directory, root / f"quarantine-{number}")
    files.mkdir(directory)
    files.sync_dir(root)


def remove_tree(files: Files, path: Path) -> None:
    """Remove a file, or a directory with its contents. Symbolic links are not followed."""
    if path.is_symlink() or not path.is_dir():
        files.unlink(path)
        return
    for name in files.names(path):
        remove_tree(files, path / name)
    files.rmdir(path)


def mark_damaged(directory: Path) -> None:
    """Record for the next start that SQLite found the files damaged."""
    (directory / SUSPECT).touch()


def mark_diverged(files: Files, directory: Path) -> None:
    """Durably mark these databases as differing from the leader's. The node reads the mark at its next start."""
    write_atomically(files, directory / DIVERGED, b"")


def for_operator(error: BaseException, directory: Path, damage_advice: str) -> BaseException:
    """Convert a fatal error to one that tells the operator what to do. The traceback of a bug is logged."""
    if is_corrupt(error) and damage_advice not in str(error):
        return DatabaseCorrupt(f"{directory}: {error}. {damage_advice}")
    if isinstance(error, ShoalError | OSError):
        return error
    if is_disk_full(error):
        return DiskFull(
            "the disk is full, and the emergency space is used up: free some space, then start again"
        )
    if isinstance(error, apsw.Error):
        return StorageError(f"{directory}: {error}")
    _log.critical("a defect in shoal stops the node; please report it with this traceback", exc_info=error)
    return StorageError(f"a defect in shoal ended the node; please report it with its log: {error!r}")


def new_identity(config: Config, entropy: Callable[[int], bytes]) -> Identity:
    """Create the identity of a new data directory, generating any id that is not configured."""
    return Identity(
        config.cluster_id or entropy(8).hex(),
        config.node_id or f"{platform.node() or 'node'}-{entropy(3).hex()}",
        entropy(16),
    )


def remove_orphans(files: Files, engine: Engine, others: Iterable[Path] = ()) -> list[Path]:
    """Remove the store files that the catalogue does not list, and return their paths.

    Such a file remains if the node stops just after a store is dropped, or before a store's creation is committed.
    `others` are additional directories to search. Files there that belong to other nodes are kept.
    """
    elsewhere = (path for directory in others for path in directory.glob("*-*.db"))
    found = {
        *engine.directory.glob("*-*.db"),
        *(path for path in elsewhere if engine.is_own(_meta_of(path, engine.settings.vfs))),
    }
    strays = sorted(found - {engine.path_of(name) for name in engine.created})
    # The checkpoint makes a drop durable. Until then, a restart may need the store's file.
    if not strays or not engine.catalog.wal_checkpoint():
        return []
    for path in strays:
        remove_database(files, path)
    return strays


def _meta_of(path: Path, vfs: str | None) -> dict[str, Any]:
    """Return the `meta` table of the database at `path`, or an empty dict if nothing was ever committed there."""
    with closing(open_connection(path, cache_bytes=0, vfs=vfs, read_only=True)) as connection:
        if connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'meta'").fetchone() is None:
            return {}
        return read_meta(connection)
