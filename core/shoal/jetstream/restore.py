"""Restores backup files into an empty JetStream log, for `shoal restore --nats`.

The restored databases are uploaded to NATS as the first database copy. The log continues after the backup's last index,
because the databases refer to entries by index. The restore takes effect only when the copy is recorded in the log, so
an interrupted restore can be run again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec import json, structs

from shoal.config import Config
from shoal.errors import ConfigError, ShuttingDown, Unavailable
from shoal.jetstream.connection import Connection, connect
from shoal.jetstream.copies import Copy, copy_thread, is_obsolete, recorded_copies, upload
from shoal.jetstream.durability import ServerChecks
from shoal.jetstream.objects import Objects, publish
from shoal.jetstream.records import Record, RecordKind, encode, headers
from shoal.jetstream.streams import ensure_streams, get_message, stream_state
from shoal.model.machine.shared_tokens import SharedTokens, encode_shared
from shoal.node.backups.restore import explaining, import_backups, require_restorable
from shoal.raft.entries import encode_configuration
from shoal.raft.history import with_new_history
from shoal.raft.retired import MARK_BYTES
from shoal.security.tokens import Token
from shoal.storage.backups.round_file import decode_round
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.generation import FIRST_GENERATION, DataLayout
from shoal.storage.disk.workers import run_job
from shoal.storage.engine.engine import CATALOG
from shoal.storage.recovery import new_identity
from shoal.storage.tables.schema import TOKENS
from shoal.storage.transfer.backup_file import BackupFile
from shoal.storage.transfer.chunk_format import TransferState
from shoal.storage.transfer.file_copy import file_names, remove_identity
from shoal.system.scratch import scratch_directory


async def restore_log(
    backups: Sequence[BackupFile],
    config: Config,
    dependencies: Dependencies,
    progress: Callable[[int], None],
    rounds: Sequence[Path] = (),
    *,
    admin: Token | None = None,
) -> None:
    """Restore backups into the empty JetStream log that `config` names. `admin` becomes its only token.

    `progress` is called, on any thread, with the size of each piece that is read or uploaded. Raises ConfigError if the
    log is not empty, and InvalidRequest if the files are not a full backup followed by its increments. Also raises
    Unavailable, DiskFull and StorageError.
    """
    index = backups[-1].foot.index
    if rounds:
        index = (
            decode_round(await asyncio.to_thread(rounds[-1].read_bytes), str(rounds[-1])).records[-1].index
        )
    connection = await connect(config, "restore")
    try:
        await ensure_streams(connection)
        await ServerChecks(connection).start()
        await _require_empty(connection, index)
        copy = await _store(backups, rounds, admin, connection, dependencies, progress)
        await _begin_log(connection, copy, dependencies.entropy)
    finally:
        await connection.close()


async def _require_empty(connection: Connection, index: int) -> None:
    """Raise ConfigError unless the log in JetStream is empty.

    An interrupted restore may have advanced the log's last sequence number to `index`. Such a log counts as empty if it
    has no messages.
    """
    names = connection.names
    log = await stream_state(connection)
    # `last_seq` may be stale, because a lagging NATS server can report it. Confirm that the log is empty by trying to
    # fetch a message from the NATS stream's leader.
    if log.last_seq in {0, index} and not await get_message(connection, names.stream, 1, f"{names.log}.*"):
        return
    raise ConfigError(
        "cluster_id",
        f"the log of cluster {names.cluster_id} is not empty: choose another --cluster-id. To reuse this one, back "
        f"up its events first, stop its nodes, and delete the streams {names.stream} and {names.bucket_stream} in NATS",
    )


async def _store(
    backups: Sequence[BackupFile],
    rounds: Sequence[Path],
    admin: Token | None,
    connection: Connection,
    dependencies: Dependencies,
    progress: Callable[[int], None],
) -> Copy:
    """Build the databases from the backups in a temporary directory, and upload them to NATS."""
    ended = False

    def advance(size: int) -> None:
        # This callback runs in the worker thread, which Ctrl-C does not cancel. Raise here to stop the thread's work
        # once the coroutine has ended.
        if ended:
            raise ShuttingDown("the restore was interrupted")
        progress(size)

    async with copy_thread(dependencies) as worker:
        temporary = await run_job(
            worker, lambda: TemporaryDirectory(prefix="shoal-restore-", dir=scratch_directory())
        )
        try:
            places = DataLayout(Path(temporary.name))
            objects = Objects(connection, worker)
            state = await run_job(
                worker,
                partial(_build, backups, rounds, admin, places, connection.config, dependencies, advance),
            )
            await _require_empty(connection, state.index)
            # Delete any objects that an interrupted restore left in NATS.
            await objects.delete(partial(is_obsolete, kept=(), through=state.index))
            return await upload(
                objects, places.directory(FIRST_GENERATION), state, dependencies.entropy, progress
            )
        finally:
            ended = True
            worker.submit(temporary.cleanup)


def _build(
    backups: Sequence[BackupFile],
    rounds: Sequence[Path],
    admin: Token | None,
    places: DataLayout,
    config: Config,
    dependencies: Dependencies,
    progress: Callable[[int], None],
) -> TransferState:
    """Import the backups into new databases, with a new history id so that clients can detect the restore."""
    require_restorable(backups)
    dependencies.files.mkdir(places.root)
    with explaining(places.data_dir.parent, dependencies.files):
        state = import_backups(
            backups, places, new_identity(config, dependencies.entropy), dependencies, progress, rounds=rounds
        )
    configuration = with_new_history(state.configuration, dependencies.entropy(MARK_BYTES))
    meta = {"configuration": encode_configuration(configuration), "configuration_index": state.index}
    # The token is part of the copy, so no node can get the events without it.
    if admin is not None:
        meta[TOKENS] = encode_shared(SharedTokens(state.index, (admin,)))
    # The import needed a node's identity, but the copy is for all nodes, and so must name none.
    for name in file_names(state):
        remove_identity(places.directory(FIRST_GENERATION) / name, meta if name == CATALOG else None)
    return structs.replace(state, configuration=configuration, configuration_index=state.index)


async def _begin_log(connection: Connection, copy: Copy, entropy: Callable[[int], bytes]) -> None:
    """Start the empty NATS log at the index that follows the restored database copy.

    The first record of the log says where to find that copy.
    """
    names = connection.names
    await _require_empty(connection, copy.index)  # a node may have started during the upload
    # The stream is empty, so this purge removes nothing. It makes NATS continue at the given sequence number.
    await connection.api(f"STREAM.PURGE.{names.stream}", {"seq": copy.index + 1})
    record_id = int.from_bytes(entropy(7)) + 2  # the ids 0 and 1 have special meanings
    body = encode(Record(RecordKind.COPY, copy.state.term, record_id, data=json.encode(copy)))
    try:
        # These headers make NATS refuse the record if a node has appended anything meanwhile.
        await publish(connection, f"{names.log}.copy", body, headers(names.stream, copy.index))
    except Unavailable:
        if copy not in await recorded_copies(connection):  # The publish may have succeeded despite the error.
            await _require_empty(connection, copy.index)
            raise
