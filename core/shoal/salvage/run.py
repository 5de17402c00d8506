"""The entry point of a salvage. All functions do blocking I/O. See docs/design/salvage.md.

`salvage` takes these steps:

1. It locks the damaged directory, and marks the target as incomplete, so that no node starts on either.
2. `_survey` finds the stores and their backups, and fills gaps in the journal from the backups' rounds. If no store can
   be read, a backup takes the place of the directory.
3. `_fill` writes a new file for each store, and carries over the tokens and the small files. It then marks each store's
   file with the node's identity and verifies it, and writes the catalogue and a new journal.
4. It saves the report if something may be lost, removes the target's mark, and returns the report.

The result is always a single node. It keeps its identity only if it was a single node before. It keeps its history id
only if, in addition, every position is known to mean the same event as before.
"""

# A *history* here is a history id. A backup has `same_history` if its id is that of the damaged directory, so that
# their log indexes and positions mean the same. The *origins* of a catalogue or backup are the histories from which it
# descends by restores and salvages, each with the last log entry that it has of that history.

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import apsw
import msgspec

from shoal.base.portable.files import open_file
from shoal.base.portable.locks import lock
from shoal.config import Config
from shoal.errors import ConfigError, DataDirLocked, DiskFull, StorageError
from shoal.model.machine.feature_levels import FIRST_LEVEL, LATEST_LEVEL, PLACEHOLDERS, ROLL_UPS
from shoal.model.machine.shared_tokens import encode_shared
from shoal.node.backups.replacement import require_replaceable
from shoal.node.backups.restore import begin_restoring, claiming, make_journal
from shoal.observe.advice import advise
from shoal.observe.incidents import ClusterLeft, Damaged, DataLost, Role
from shoal.raft.history import history_id
from shoal.raft.log import Configuration
from shoal.salvage.backups.earlier import SCRATCH, EarlierFolders
from shoal.salvage.backups.given import Given, open_backups
from shoal.salvage.backups.rows import recognise, stand_in
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.salvage.histories import histories_of
from shoal.salvage.losses import listed
from shoal.salvage.report import Report, StoreReport
from shoal.salvage.small_files import carry_files, carry_tokens
from shoal.salvage.sources import Opener, open_source
from shoal.salvage.stores import CACHE_BYTES, Progress, StoreSalvage
from shoal.salvage.unplaced import EXPORT
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import Files
from shoal.storage.disk.free_space import is_disk_full
from shoal.storage.disk.generation import FIRST_GENERATION, DataLayout, layout_of, write_current
from shoal.storage.engine.engine import CATALOG, STORES_DIGEST
from shoal.storage.journal.segment import Identity
from shoal.storage.node_setup import setup_of
from shoal.storage.recovery import new_identity, remove_tree
from shoal.storage.tables.database import Database, with_origins
from shoal.storage.tables.former_histories import former_histories, merged, with_former_histories
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import (
    CATALOG_MIGRATIONS,
    RECHAINED,
    RESTORED_FROM,
    SALVAGED,
    SCHEMAS,
    STORE_MIGRATIONS,
    TOKENS,
)
from shoal.storage.transfer.backup_file import BackupFile
from shoal.storage.transfer.chunk_format import CATALOG_STORE, TransferState
from shoal.storage.verify import Verification, verify_file
from shoal.system.durable import write_durably
from shoal.system.node_files import LOCK_FILE, SALVAGE_REPORT
from shoal.system.ownership import make_directory_like
from shoal.types import MAX_VERSION

__all__ = ["Progress", "Role", "mark_incomplete", "role_of", "salvage"]


def role_of(damaged: Config) -> Role:
    """Return what kind of node the directory belongs to. Only reads.

    A `member` of a cluster and the `cache` of a JetStream log are better repaired from the other nodes.
    """
    return DamagedDirectory(damaged, open_source).role


def replaceable_node(config: Config) -> Identity | None:
    """Return the identity of a node whose data a restore may replace, if it has one. Raises InvalidRequest."""
    has_store = any((config.data_dir / name).is_dir() for name in ("db", "journal"))
    directory = DamagedDirectory(config, open_source) if has_store else None
    require_replaceable(config, "single" if directory is None else directory.role)
    return None if directory is None else directory.identity


def mark_incomplete(damaged: Config, target: Config, files: Files) -> None:
    """Durably mark the empty target, so that no node starts on it. Call it before any slow work. It may be repeated.

    Raises ConfigError for an unusable target, DataDirLocked, DiskFull and StorageError.
    """
    layout = layout_of(target)
    _require_apart(layout_of(damaged), layout)
    final = target.data_dir.resolve()
    is_new = not final.exists()
    if is_new:  # A node would start on an empty directory, so this one gets its name only after its mark.
        layout = DataLayout(final.with_name(f".{final.name}.incomplete"))
    with _explaining(target.data_dir):
        make_directory_like(layout.data_dir, damaged.data_dir)
        # `claiming` checks that the directory is empty and locks it. `begin_restoring` writes the mark.
        with claiming(layout):
            begin_restoring(files, layout)
        if is_new:
            files.replace(layout.data_dir, final)
            files.sync_dir(final.parent)


def salvage(
    damaged: Config,
    target: Config,
    backups: Sequence[BackupFile | Path],
    dependencies: Dependencies,
    progress: Progress,
    *,
    opener: Opener = open_source,
) -> Report:
    """Make a healthy data directory in the empty `target.data_dir` from what can be read in `damaged.data_dir`.

    `backups` may be damaged files, and directories of backups. With them, the damaged directory may be empty. The
    backups in `damaged.backup_dir` are used too.
    The damaged directory is never changed. No node starts on the target until it is complete, and an interrupted
    salvage can be repeated. Raises ConfigError for unusable directories, DataDirLocked if a node uses one of them,
    InvalidRequest for a backup of another store, DiskFull, and StorageError if nothing can be salvaged.
    """
    layout = layout_of(target)
    with ExitStack() as stack:
        stack.enter_context(_keeping_nodes_out(damaged.data_dir))
        mark_incomplete(damaged, target, dependencies.files)
        progress("reading the journal", 0, 1)
        directory = DamagedDirectory(damaged, opener)
        setup = setup_of(damaged, dependencies.installation, directory.identity, directory.configuration)
        if directory.role == "witness":
            advice = advise(Damaged(), setup)
            raise StorageError(f"{damaged.data_dir} belongs to a witness, which stores no events. {advice}")
        paths = [each if isinstance(each, Path) else each.path for each in backups]
        stores, given, history = _survey(directory, paths, damaged.backup_dir, progress)
        stack.enter_context(claiming(layout))
        stack.enter_context(_explaining(target.data_dir))
        begin_restoring(dependencies.files, layout)
        _clear(layout, dependencies.files)
        try:
            report = _fill(directory, stores, given, history, target, dependencies, progress)
            report.notes += given.notes
            if directory.role == "member":
                report.notes.append(f"{advise(ClusterLeft(), setup)}.")
            if report.unknown or not all(each.complete for each in report.stores):
                report.notes.append(f"{advise(DataLost(), setup)}.")
            if not report.complete:  # Nothing else in the new directory says which streams are in doubt.
                report.saved_as = SALVAGE_REPORT
                write_durably(target.data_dir / SALVAGE_REPORT, msgspec.json.encode(report))
        except BaseException:
            _clear(layout, dependencies.files)  # the target may be on the same disk, which must not stay full
            raise
        # This replaces the mark by the name of the new databases' directory, and so lets a node start.
        write_current(dependencies.files, layout.root, FIRST_GENERATION)
        return report


def _survey(
    directory: DamagedDirectory, paths: Sequence[Path], own_dir: Path | None, progress: Progress
) -> tuple[list[DamagedStore], Given, str | None]:
    """Return the stores, the backups and their history, and complete the journal from rounds."""
    stores = directory.stores()
    identity = directory.identity
    history = None if identity is None else history_id(directory.configuration, identity.cluster_id, 0)
    given = open_backups(directory, history, paths, own_dir, progress)
    backups = given.backups
    rounds = given.rounds
    # No store was found, and the directory cannot prove that it had none. The best backup then stands in for it.
    # Without one, rounds alone may rebuild the stores, from an empty state before the first entry.
    if not stores and (identity is None or not directory.knows_stores):
        if backups:
            newest = stand_in(backups)
            directory.replace_by_backup(newest.index, newest.level, dict([*newest.stores]))
        elif history := next((name for name, files in rounds.items() if files), None):
            directory.replace_by_backup(0, LATEST_LEVEL, {})
        else:
            raise StorageError(f"no store can be read in {directory.path}: pass a full backup with --backup")
    elif history is None:
        # The directory's history id is lost, so look for a backup that ends exactly where a store's file does.
        recognise(backups, stores)
    same_history = [each for each in backups if each.same_history]
    # Rounds are needed from the oldest state that the replay may start at: that of the catalogue, or that of the latest
    # backup. The backups count only if a store was found, because otherwise one already stands in for the catalogue.
    after = min(
        directory.catalog_index, max((each.index for each in same_history if stores), default=MAX_VERSION)
    )
    for name, files in rounds.items():
        # `is_of` tolerates a damaged character in the backup's history id.
        if name == history or any(each.is_of(name) for each in same_history):
            progress("reading the rounds", 0, 1)
            directory.journal.add_rounds(files, after)
    if directory.is_replaced or directory.journal.last_from_rounds:
        stores = directory.stores()
        given.notes.append("Backups hold no tokens, passwords or keys: set those again that are missing.")
    # Take the history id from an undamaged (`whole`) backup if there is one.
    return stores, given, max(same_history, key=lambda each: each.whole).history if same_history else history


def _fill(
    directory: DamagedDirectory,
    stores: Sequence[DamagedStore],
    given: Given,
    history: str | None,
    target: Config,
    dependencies: Dependencies,
    progress: Progress,
) -> Report:
    layout = layout_of(target)
    former_level = _level_of(directory, stores)
    backups = given.backups
    # The *earlier folders* have backups from before a former salvage, restore or fork. They only replace placeholders.
    with closing(EarlierFolders(given.earlier, layout, dependencies, progress)) as earlier_folders:
        writer = StoreSalvage(
            directory, backups, earlier_folders, layout, former_level, dependencies, progress
        )
        losses = [writer.salvage(store) for store in stores]
    # Refuse a backup of another store. That shows only now, because sharing an event also proves a backup to be
    # related.
    for backup in backups:
        backup.require_related()
    # Only a node that was its cluster's sole member keeps its identity.
    kept_identity = (
        directory.identity if directory.role == "single" and directory.configuration.members else None
    )
    identity = kept_identity or new_identity(target, dependencies.entropy)
    reached = max(directory.catalog_index, *(each.applied_index for each in stores), 0)
    reached = max([reached, *(each.index for each in backups if each.same_history)])
    # A backup that names its own history as an origin was made after a salvage that kept the history.
    salvaged_after = (each.file.head.origins.get(each.history, -1) for each in backups if each.same_history)
    unknown = _unknown(
        directory, reached, was_continued=max(salvaged_after, default=-1) >= directory.catalog_index > 0
    )
    report = Report(
        identity.cluster_id,
        identity.node_id,
        kept_identity is not None,
        former_level,
        max(former_level, PLACEHOLDERS) if writer.has_placeholders else former_level,
        # This is `new_history`: whether a position may now mean another event than before.
        kept_identity is None or bool(unknown) or any(each.new_history for each in losses),
        carry_tokens(directory, target.data_dir, same_node=kept_identity is not None),
        [each.report for each in losses],
        unknown,
        carry_files(directory, target.data_dir, same_node=kept_identity is not None) + earlier_folders.notes,
    )
    if directory.journal.problems:
        report.notes.append(f"The journal is damaged: {listed(directory.journal.problems)}.")
    if directory.catalog is None and not directory.is_replaced:
        report.notes.append(
            "The catalogue is damaged, so the stores were found by their files and in the journal."
        )
    # One index is left out, so that no earlier backup seems to lead up to the new journal.
    index = max(reached, directory.journal.last_index) + 1
    members = directory.configuration if kept_identity else Configuration()
    configuration = msgspec.structs.replace(members, feature_level=report.level)
    state = TransferState(index, _last_term(directory, stores), configuration, index, ())
    meta: dict[str, bytes | int | str] = {}
    # `RECHAINED` says that copies of events from before this entry may have other hashes.
    if writer.rechained or any(
        RECHAINED in (each or {}) for each in (directory.catalog, *(s.meta for s in stores))
    ):
        meta[RECHAINED] = index
    # `SALVAGED` tells later backups that the roll-ups were rewritten at this entry, and must all be copied again.
    if report.level >= ROLL_UPS:
        meta[SALVAGED] = index
    for store, store_report in zip(stores, report.stores, strict=True):
        _seal(writer.path_of(store), identity, state, dependencies, meta)
        _verify(writer.path_of(store), store_report, dependencies, progress)
    rows = [(store.name, store.created_index) for store in stores]
    meta |= {
        STORES_DIGEST: row_digest(rows),
        "configuration": msgspec.msgpack.encode(configuration),
        "configuration_index": index,
    }
    # Record the origins, so that the earlier backups are still recognised as this node's own.
    if history:
        backup_origins = {
            k: v for each in backups if each.same_history for k, v in each.file.head.origins.items()
        }
        meta |= with_origins(directory.catalog or {}, backup_origins | {history: index - 1})
        meta[RESTORED_FROM] = history
    # The backups stand in for a lost catalogue.
    backed_up = (
        former_histories(each.meta(CATALOG_STORE), is_replacement=False)
        for each in backups
        if each.same_history and directory.catalog is None
    )
    meta |= with_former_histories(history or "", merged(histories_of(directory, stores), *backed_up))
    if report.tokens == "kept" and directory.shared_tokens.index:
        meta[TOKENS] = encode_shared(directory.shared_tokens)
    _seal(layout.directory(FIRST_GENERATION) / CATALOG, identity, state, dependencies, meta, rows)
    make_journal(target, dependencies, identity, state, new_history=report.new_history)
    return report


def _level_of(directory: DamagedDirectory, stores: Sequence[DamagedStore]) -> int:
    """Return the feature level of the damaged directory. If the log does not say, the stores' schemas do."""
    stated = directory.configuration.feature_level
    if directory.journal.last_from_rounds:
        stated = max(stated, directory.level_after(MAX_VERSION))
    if directory.is_replaced or (directory.configuration.members and not directory.journal.problems):
        return stated
    schemas = [store.schema or 0 for store in stores]
    # Without members, the configuration may have been lost. If a store's schema is unreadable too, assume the newest.
    if not directory.configuration.members and not all(schemas):
        schemas.append(len(STORE_MIGRATIONS))
    # Each schema implies the lowest feature level that has it.
    implied = (
        min(n for n, each in SCHEMAS.items() if each.store >= min(s, len(STORE_MIGRATIONS))) for s in schemas
    )
    return max(stated, FIRST_LEVEL, *implied)


def _last_term(directory: DamagedDirectory, stores: Sequence[DamagedStore]) -> int:
    journal = directory.journal
    terms = [
        int((meta or {}).get("applied_term", 0))
        for meta in (directory.catalog, *(each.meta for each in stores))
    ]
    terms += [record.term for record in journal.entries(journal.last_index - 1)]
    return max(1, *terms, journal.head.hard_state.term if journal.head else 0)


def _unknown(directory: DamagedDirectory, reached: int, *, was_continued: bool) -> list[str]:
    """Return what may be lost outside any one store. `reached` is the last entry that a database or backup has."""
    sentences = []
    journal = directory.journal
    if directory.is_replaced:
        sentences.append(
            "Only backups were read. Any appends and deletes after their last readable part are lost."
        )
    elif was_continued:
        sentences.append(
            "A node has run on an earlier salvage of this directory, and what it stored after its last backup is "
            "missing here. To keep that, salvage that node's directory instead."
        )
    elif directory.end_may_be_lost or journal.last_index < reached:
        sentences.append(
            f"The end of the journal cannot be read. Any appends and deletes after entry "
            f"{max(reached, journal.last_index)} are lost."
        )
    if directory.vanished:
        sentences.append(
            "The catalogue is outdated, and these stores have no file, so they count as dropped: "
            f"{listed(directory.vanished)}."
        )
    if directory.role != "single":
        sentences.append(
            "The other nodes may have later events, and may have discarded the last entries of this one."
        )
    if (
        directory.catalog is not None
        and not directory.knows_stores
        and any(gap.stop > directory.catalog_index + 1 for gap in journal.missing)
    ):
        sentences.append("A store may have been created or dropped in the lost entries of the journal.")
    return sentences


def _seal(
    path: Path,
    identity: Identity,
    state: TransferState,
    dependencies: Dependencies,
    meta: Mapping[str, bytes | int | str],
    stores: Sequence[tuple[str, int]] = (),
) -> None:
    """Durably mark a database with its node, feature level and last entry. `stores` is for the catalogue."""
    schemas = SCHEMAS[state.configuration.feature_level]
    migrations, schema = (
        (CATALOG_MIGRATIONS, schemas.catalog) if path.name == CATALOG else (STORE_MIGRATIONS, schemas.store)
    )
    with closing(
        Database(path, migrations, cache_bytes=CACHE_BYTES, schema=schema, vfs=dependencies.vfs)
    ) as database:
        database.begin()
        for store in stores:
            database.connection.execute("INSERT INTO store VALUES (?, ?)", store)
        database.put_meta(**meta, cluster_id=identity.cluster_id, incarnation=identity.incarnation.hex())
        database.commit(state.index, state.term)
        database.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
    dependencies.files.sync_dir(path.parent)


def _verify(path: Path, store: StoreReport, dependencies: Dependencies, progress: Progress) -> None:
    verification = Verification()
    step = f"verifying {store.name}"
    total = store.events + store.lost_events
    progress(step, 0, total)
    verify_file(
        path,
        store.name,
        verification,
        progress=lambda _, done: progress(step, min(done, total), total),
        vfs=dependencies.vfs,
    )
    if not verification.ok:
        problem = verification.problems[0]
        raise StorageError(
            f"the new store failed verification ({problem.where}: {problem.what}). Salvage to another disk. If that "
            "fails too, it is a defect in shoal: please report it, and keep the damaged directory"
        )


# -- the two directories -----------------------------------------------------------------------------


def _require_apart(damaged: DataLayout, target: DataLayout) -> None:
    for old in (each.resolve() for each in damaged.data_dirs):
        for new in (each.resolve() for each in target.data_dirs):
            if new.is_relative_to(old) or old.is_relative_to(new):
                raise ConfigError(
                    "data_dir",
                    f"{new} overlaps the damaged directory {old}: choose a new directory outside it",
                )


@contextmanager
def _keeping_nodes_out(data_dir: Path) -> Iterator[None]:
    """Hold the lock of a data directory without writing to it. Raises DataDirLocked."""
    with ExitStack() as stack:
        if (data_dir / LOCK_FILE).exists():
            descriptor = open_file(data_dir / LOCK_FILE, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            try:
                lock(descriptor, shared=True)
            except BlockingIOError as error:
                raise DataDirLocked(f"{data_dir} is in use: stop its node, then salvage it") from error
        yield


def _clear(layout: DataLayout, files: Files) -> None:
    """Remove what an interrupted salvage or restore has left."""
    databases = [layout.directory(FIRST_GENERATION), *layout.other_directories]
    left = [path for each in databases for path in each.glob("*.db*")] + [*layout.data_dir.glob("*.json")]
    left += layout.data_dir.glob(EXPORT.format("*"))
    for path in (*left, *databases[0].glob("*.scratch"), *layout.data_dir.glob("journal/*")):
        files.unlink(path)
    if (layout.root / SCRATCH).exists():
        remove_tree(files, layout.root / SCRATCH)
    files.mkdir(databases[0])


@contextmanager
def _explaining(directory: Path) -> Iterator[None]:
    try:
        yield
    except (apsw.Error, OSError, DiskFull, ConfigError) as error:
        # If SQLite has already rolled back, our rollback fails too, and the real error is in `__context__`.
        if any(cause is not None and is_disk_full(cause) for cause in (error, error.__context__)):
            raise DiskFull(
                f"{directory} has no space for the salvage, which needs about three times the size of the largest "
                "store: free some space or choose another disk, then start the command again"
            ) from error
        if isinstance(error, apsw.IOError | apsw.CantOpenError):
            raise StorageError(f"{directory} cannot be written: {error}. Choose another disk") from error
        raise
