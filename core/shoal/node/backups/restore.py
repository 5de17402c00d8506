"""Creates a data directory from backup files, for `shoal restore`. All functions do blocking I/O.

Until the last step, `db/CURRENT` says that a restore is in progress, and no node will start on the directory. An
interrupted restore can simply be run again.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import apsw
import msgspec

from shoal.config import Config
from shoal.consensus.log_io import write_sole_voter
from shoal.errors import ConfigError, DiskFull, StorageError, TransferRefused
from shoal.node.backups.secret_rows import read_documents, write_documents
from shoal.node.backups.secrets import without_sessions
from shoal.observe.advice import advise
from shoal.observe.incidents import BackupsDamaged
from shoal.raft.log import HardState, Kind
from shoal.raft.retired import MARK_BYTES
from shoal.raft.state import Own
from shoal.security.tokens import Token, TokenFile, make_token
from shoal.storage.backups.round_file import decode_round, histories_in
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import Files
from shoal.storage.disk.free_space import is_disk_full
from shoal.storage.disk.generation import (
    CURRENT,
    FIRST_GENERATION,
    NO_GENERATION,
    RESTORING,
    DataLayout,
    layout_of,
    write_current,
)
from shoal.storage.engine.engine import Engine, Settings, open_engine
from shoal.storage.journal.journal import open_journal
from shoal.storage.journal.segment import Identity, Record
from shoal.storage.journal.segment_files import DISK_FULL
from shoal.storage.recovery import Lock, new_identity
from shoal.storage.tables.database import with_origins
from shoal.storage.tables.descent import with_descent
from shoal.storage.tables.former_histories import former_histories, merged, with_former_histories
from shoal.storage.tables.schema import RESTORED_FROM
from shoal.storage.transfer.backup_file import BackupFile, require_chain
from shoal.storage.transfer.chunk_format import ChunkReader, Manifest, TransferState
from shoal.storage.transfer.exporter import committed_state
from shoal.storage.transfer.importer import Importer, is_supported
from shoal.storage.transfer.install import empty

_MIB: Final = 1024 * 1024
_LEFTOVER_FILES: Final = frozenset({"LOCK", f"{CURRENT}.new"})
"""Files that may exist when a restore was interrupted right at its beginning."""


def restore(
    backups: Sequence[BackupFile],
    config: Config,
    dependencies: Dependencies,
    progress: Callable[[int], None],
    rounds: Sequence[Path] = (),
    *,
    is_replacement: bool = False,
    admin: Token | None = None,
) -> Identity:
    """Restore `backups` and `rounds` into the empty `config.data_dir`. Return the new one-node cluster's identity.

    `progress` is called with the size of each chunk read. `admin` becomes the only token of the new node.

    Raises InvalidRequest unless the files are a full backup followed by consecutive incremental ones. Raises
    ConfigError if the directory is not empty. Also raises DataDirLocked, DiskFull and StorageError.
    """
    require_restorable(backups)
    layout = layout_of(config)
    with claiming(layout), explaining(config.data_dir, dependencies.files):
        begin_restoring(dependencies.files, layout)
        identity = new_identity(config, dependencies.entropy)
        try:
            state = import_backups(
                backups,
                layout,
                identity,
                dependencies,
                progress,
                rounds=rounds,
                is_replacement=is_replacement,
            )
        except TransferRefused as error:
            # Rounds come only from a directory of backups, so the advice then names that directory instead of files.
            remedy = advise(
                BackupsDamaged([rounds[0].parent.parent] if rounds else [each.path for each in backups])
            )
            reason = error.facts.get("reason", error.detail)
            raise StorageError(
                f"the backup cannot be restored by this release: {reason}. {remedy}"
            ) from error
        make_journal(config, dependencies, identity, state, new_history=True)
        # The token comes before the last step, so that no interruption leaves a usable copy that asks for none.
        if admin is not None:
            TokenFile(config.data_dir).keep_only(admin)
        write_current(dependencies.files, layout.root, FIRST_GENERATION)
        return identity


def new_admin_token(dependencies: Dependencies) -> tuple[str, Token]:
    """Make the first token of a restored store. Returns its text, which is shown once, and the record to store."""
    return make_token("admin", name="admin", created_us=dependencies.clock.epoch_ms() * 1_000)


@contextmanager
def claiming(layout: DataLayout) -> Iterator[None]:
    """Lock directories that are empty, or hold an interrupted restore. Raises ConfigError and DataDirLocked."""
    # The first check keeps lock files out of a wrong directory. The second notices what another process has written
    # before the locks were taken.
    _require_empty(layout)
    with ExitStack() as stack:
        for directory in layout.data_dirs:
            stack.callback(Lock(directory).close)
        _require_empty(layout)
        yield


def begin_restoring(files: Files, layout: DataLayout) -> None:
    """Durably mark the directory as incomplete, so that no node starts on it."""
    files.mkdir(layout.root)
    write_current(files, layout.root, "\n".join([RESTORING, *map(str, layout.other_directories)]))
    files.sync_dir(layout.data_dir)


@contextmanager
def explaining(directory: Path, files: Files) -> Iterator[None]:
    """Convert errors from restoring a backup into `directory` to messages that an operator can act on."""
    try:
        yield
    except DiskFull as error:
        raise DiskFull(
            f"{directory} has no space for the backup; only {files.free_bytes(directory):,} bytes are free: "
            "free some space, then start the same command again"
        ) from error
    except apsw.IOError as error:
        raise OSError(errno.EIO, str(error), str(directory)) from error
    except TransferRefused as error:
        raise StorageError(f"the backup cannot be restored by this release: {error.detail}") from error


def import_backups(
    backups: Sequence[BackupFile],
    layout: DataLayout,
    identity: Identity,
    dependencies: Dependencies,
    progress: Callable[[int], None],
    *,
    rounds: Sequence[Path] = (),
    is_replacement: bool = False,
) -> TransferState:
    """Build and verify new databases from a chain of backup files. Raises DiskFull and TransferRefused.

    Events are imported from every file. All other data comes from the last file only. Then `rounds` are replayed.
    The client ids of inputs are discarded, unless the result is to replace the original.
    """
    importer = Importer(dependencies.files, layout, identity, vfs=dependencies.vfs, replaces=NO_GENERATION)
    with closing(importer):
        importer.abandon()  # remove what an interrupted restore has left
        for backup in backups:
            for chunk in backup.chunks():
                importer.feed(chunk, events_only=backup is not backups[-1])
                progress(len(chunk))
        state = importer.seal()
    with changing(layout, identity, dependencies) as engine:
        histories = dict(backups[-1].foot.histories)
        engine.replay(_records(rounds, histories, progress), state.configuration.feature_level)
        engine.catalog.begin()
        head = backups[-1].head
        # Only a replacement takes over the original's folders in archives.
        former = merged(
            former_histories(engine.catalog.meta, is_replacement=True),
            {key: [histories[key[1]]] for key in engine.created.items() if key[1] in histories},
        )
        engine.catalog.put_meta(**with_former_histories(head.history, former if is_replacement else {}))
        # An origin is a history from which the data descends, with the last entry that it has of that history. The
        # backup's own history now becomes one too.
        origins = with_origins(engine.catalog.meta, head.origins | {head.history: engine.applied_index})
        engine.catalog.put_meta(**origins, **{RESTORED_FROM: head.history})
        positions = {key: engine.stores[key[0]].state.position for key in engine.created.items()}
        engine.catalog.put_meta(**with_descent(engine.catalog.meta, positions, histories))
        # A copy may run beside the original. With the same MQTT client id, it would take over the original's session at
        # the broker, and with it the messages.
        for store in () if is_replacement else engine.stores.values():
            write_documents(
                store.db, dict(without_sessions(read_documents(store.db.connection, sessions=True)))
            )
        engine.commit()
        replayed = committed_state(engine)
    # The index is 0 if the new catalogue records no configuration. That of the last backup file then stays in force.
    if replayed.configuration_index:
        return replayed
    return msgspec.structs.replace(state, index=replayed.index, term=replayed.term, stores=replayed.stores)


@contextmanager
def changing(layout: DataLayout, identity: Identity, dependencies: Dependencies) -> Iterator[Engine]:
    """Open restored databases, and make all changes durable at the end. Raises DiskFull."""
    # The numbers are the rows and the bytes per commit, the size of SQLite's cache, and the limit of its WAL.
    settings = Settings(50_000, 8 * _MIB, 8 * _MIB, 64 * _MIB, dependencies.vfs)
    directory = layout.directory(FIRST_GENERATION)
    of_store = partial(layout.of_store, FIRST_GENERATION)
    try:
        with closing(open_engine(directory, settings, identity, of_store, dependencies.files)) as engine:
            yield engine
            engine.make_durable()
            for each in {database.path.parent for database in engine.databases()}:
                dependencies.files.sync_dir(each)
    except (apsw.Error, OSError) as error:
        if is_disk_full(error):
            raise DiskFull(DISK_FULL) from error
        raise


def _records(
    rounds: Sequence[Path], histories: dict[int, str], progress: Callable[[int], None]
) -> Iterator[Record]:
    """Yield the entries of the rounds, and add the history ids that they state to `histories`."""
    for path in rounds:
        content = path.read_bytes()
        yield from decode_round(content, str(path)).records
        histories.update(histories_in(content))
        progress(len(content))


def make_journal(
    config: Config, dependencies: Dependencies, identity: Identity, state: TransferState, *, new_history: bool
) -> None:
    """Create a journal that continues after the entry in `state`, with this node as the only member.

    Without `new_history`, the configuration in `state` must already name this node alone.
    """
    directory = config.data_dir / "journal"
    empty(dependencies.files, directory)
    journal = open_journal(
        dependencies.files,
        directory,
        lambda: identity,
        segment_bytes=config.storage.segment_bytes,
        floor_bytes=0,
        may_create=True,
    )
    with closing(journal):
        if not journal.has_space_to_reset():
            raise DiskFull(DISK_FULL)
        journal.reset_to(state.index, state.term, state.configuration, state.configuration_index)
        own = Own(identity.node_id, identity.incarnation)
        random_bytes = dependencies.entropy(MARK_BYTES)
        # A new configuration entry with random bytes changes the history id. Otherwise only Raft's term is saved.
        if new_history:
            write_sole_voter(journal, own, state.term, random_bytes)
        else:
            term = msgspec.msgpack.encode(HardState(state.term))
            journal.append_records([(Kind.HARD_STATE, 0, state.term, term)], use_reserve=True)


def require_restorable(backups: Sequence[BackupFile]) -> None:
    """Check that the backup files can be restored.

    Raises InvalidRequest unless they are a full backup followed by consecutive incremental ones. Raises StorageError if
    this release cannot read one of them.
    """
    require_chain(backups)
    for backup in backups:
        manifest = ChunkReader().read(next(backup.chunks()))
        if not isinstance(manifest, Manifest) or not is_supported(manifest):
            raise StorageError(
                f"{backup.path} was made by shoal {backup.head.release}, whose database format this release cannot "
                "read: install that release or a later one"
            )


def _require_empty(layout: DataLayout) -> None:
    """Raises ConfigError if a directory contains files that are not from an interrupted restore."""
    begun = _restoring_directories(layout)
    for directory in (layout.data_dir, *layout.other_directories):
        held = any(not path.is_dir() and path.name not in _LEFTOVER_FILES for path in directory.rglob("*"))
        if held and str(directory) not in begun:
            raise ConfigError(
                "data_dir",
                f"{directory} is not empty: choose an empty directory, or one that does not exist yet",
            )


def _restoring_directories(layout: DataLayout) -> set[str]:
    """The directories that an interrupted restore was filling."""
    try:
        first, *others = (layout.root / CURRENT).read_text("utf-8", "replace").splitlines()
    except (OSError, ValueError):
        return set()
    return {str(layout.data_dir), *others} if first == RESTORING else set()
