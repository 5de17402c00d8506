"""Compacts the JetStream log by storing copies of the leader's databases in a NATS bucket.

A new node starts from such a copy. A copy is valid only once a record in the log names it. These rules keep copying
safe, even if it is interrupted or two nodes copy at once:

- Each copy has a new folder, so nothing is ever overwritten.
- A copy is verified and read back before it is recorded.
- The log keeps all entries after the second newest copy, so either of the two newest copies is usable.
- A node never deletes a copy that is newer than the latest recorded copy that the node knows.
"""

from __future__ import annotations

import asyncio
import logging
import re
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import apsw
import msgspec

from shoal.base.futures import uninterrupted
from shoal.config import Config
from shoal.errors import DiskFull, NoLeader, ShoalError, StorageError, TransferRefused, Unavailable
from shoal.jetstream.connection import Connection
from shoal.jetstream.objects import Objects, Stored
from shoal.jetstream.records import decode
from shoal.jetstream.streams import StreamState, get_message
from shoal.model.machine.feature_levels import require_supported
from shoal.node.node import Node
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import make_directory
from shoal.storage.disk.free_space import Reserve, is_disk_full
from shoal.storage.disk.generation import current_generation, layout_of, next_generation
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.recovery import Lock, recover
from shoal.storage.transfer.chunk_format import TransferState
from shoal.storage.transfer.file_copy import FileCopy, file_names
from shoal.storage.transfer.install import Install, complete, empty, write_intent

POLL_S: Final = 5.0
RETRY_S: Final = 30.0
PAUSE_FACTOR: Final = 4
"""After copying the databases to NATS, the leader pauses for the copy's duration times this factor."""
_FOLDER: Final = re.compile(r"([0-9]+)-[0-9a-f]{16}")

_log = logging.getLogger("shoal.jetstream")


class Copy(msgspec.Struct, frozen=True):
    """The log record that describes a database copy in NATS.

    `files` has one item for each database file, in the order that the function `file_names` returns.
    """

    folder: str
    state: TransferState
    files: tuple[Stored, ...]

    @property
    def index(self) -> int:
        """The index of the last log entry that this database copy includes."""
        return self.state.index

    @property
    def size(self) -> int:
        """The size of all files, in bytes."""
        return sum(file.size for file in self.files)


async def recorded_copies(connection: Connection) -> list[Copy]:
    """Return the database copies that the JetStream log lists, newest first. Raises Unavailable, StorageError."""
    names, sequence, copies = connection.names, 0, []
    while found := await get_message(connection, names.stream, sequence + 1, f"{names.log}.copy"):
        sequence, record = found[0], decode(found[1])
        try:
            if record is not None:
                copies.append(msgspec.json.decode(record.data, type=Copy))
        except msgspec.MsgspecError as error:
            raise StorageError(
                f"message {sequence} of the stream {names.stream} does not describe a database copy ({error}): "
                "install the release that wrote it"
            ) from error
    return sorted(copies, key=lambda copy: copy.index, reverse=True)


async def upload(
    objects: Objects,
    directory: Path,
    state: TransferState,
    entropy: Callable[[int], bytes],
    progress: Callable[[int], None] = lambda _size: None,
) -> Copy:
    """Upload the database files in `directory` to a new folder in NATS, and verify them by reading them back.

    Raises the errors of `Objects.put`.
    """
    folder = f"{state.index}-{entropy(8).hex()}"
    files = [await objects.put(folder, directory / name, progress) for name in file_names(state)]
    return Copy(folder, state, tuple(files))


def is_obsolete(folder: str, kept: Sequence[Copy], through: int) -> bool:
    """Whether `folder` holds a database copy that is not in `kept` and ends at or before log index `through`."""
    found = _FOLDER.fullmatch(folder)
    return found is not None and int(found[1]) <= through and all(copy.folder != folder for copy in kept)


def is_due(grown_bytes: int, copy_bytes: int, after_bytes: int, *, idle: bool) -> bool:
    """Whether the log has grown enough to justify storing a new copy of the databases in NATS.

    `copy_bytes` is the size of the latest copy. The larger it is, the more growth is required. An idle cluster requires
    less growth, so that a new node has little to replay.
    """
    return grown_bytes * (16 if idle else 1) >= max(after_bytes, copy_bytes // 8)


@asynccontextmanager
async def copy_thread(dependencies: Dependencies) -> AsyncIterator[Worker]:
    """Yield a worker with one thread. At the end, wait for its queued jobs."""
    worker = dependencies.workers("copy", 1)
    try:
        yield worker
    finally:
        await run_job(worker, worker.close)


class Copies:
    """Copies the databases to NATS while this node is the leader, so that old log entries can be purged.

    `record` appends a log entry that describes a finished copy.
    """

    def __init__(
        self, node: Node, connection: Connection, record: Callable[[bytes], Awaitable[object]]
    ) -> None:
        self._node = node
        self._connection = connection
        self._record = record
        self._directory = node.config.data_dir / "copy"
        self._making = asyncio.Lock()
        self._polled_index = -1
        self.problems: list[str] = []
        """Why the last attempt to copy the databases failed. Shown in the node's health report."""

    async def run(self) -> None:
        """Copy the databases to NATS whenever a copy is due. Cancel and await this task before closing the node."""
        loop = asyncio.get_running_loop()
        async with self._making:
            await run_job(self._node.helper, self._clear)  # Remove any temporary copy left by a crash.
        while True:
            await asyncio.sleep(POLL_S)
            began = loop.time()
            try:
                if self._node.leads:
                    await self.poll()
                self.problems = []
            except NoLeader:
                self.problems = []  # losing leadership is no error: the next leader will copy the databases
            except (ShoalError, OSError, apsw.Error) as error:
                self.problems = [f"the log keeps growing, because copying the databases failed: {error}"]
                _log.warning("%s", self.problems[0])
            await asyncio.sleep(max(PAUSE_FACTOR * (loop.time() - began), RETRY_S if self.problems else 0))

    async def poll(self) -> None:
        """Copy the databases to NATS if a new copy is due, or if the latest copy was deleted.

        Otherwise, finish purging old log entries if a purge was interrupted. Raises the same errors as `make`.
        """
        node, connection = self._node, self._connection
        objects, index = Objects(connection, node.helper), node.consensus.commit_index
        idle, self._polled_index = index == self._polled_index, index
        copies = await recorded_copies(connection)
        log = (await connection.api(f"STREAM.INFO.{connection.names.stream}"))["state"]
        copied, size = (copies[0].index, copies[0].size) if copies else (0, 0)
        # Estimate the log's growth since the last database copy. Subtract 1 for the entry that records that copy.
        grown = log["bytes"] * (index - copied - 1) // max(log["messages"], 1)
        if is_due(grown, size, node.config.nats.copy_after_bytes, idle=idle):
            await self.make()
        elif copies and not all([await objects.has(file) for file in copies[0].files]):
            _log.warning(
                "the database copy %s was deleted from the bucket: making a new one", copies[0].folder
            )
            await self.make()
        elif copies[1:] and log["first_seq"] < copies[1].index:
            await self._keep_only(copies[:2], objects)

    async def make(self) -> Copy:
        """Store a copy of the databases in NATS, then remove the log entries and copies that are no longer needed.

        Raises NoLeader, Unavailable, DiskFull, DatabaseCorrupt or TransferRefused. Earlier copies stay usable after an
        error.
        """
        node = self._node
        async with self._making, copy_thread(node.dependencies) as worker:
            objects, files = Objects(self._connection, worker), FileCopy(node.engine)
            try:
                await self._write(files, worker)
                kept = (await recorded_copies(self._connection))[:2]
                # Interrupted uploads are removed first, because they may have filled the bucket.
                await objects.delete(partial(is_obsolete, kept=kept, through=files.state.index))
                copy = await upload(objects, self._directory, files.state, node.dependencies.entropy)
            finally:
                files.stopping = True
                worker.submit(files.close)
                worker.submit(self._clear)
            await self._record(msgspec.json.encode(copy))
            _log.info("stored a copy of the databases as of entry %d (%d bytes)", copy.index, copy.size)
            await self._keep_only([copy, *kept[:1]], objects)
        return copy

    async def _write(self, files: FileCopy, worker: Worker) -> None:
        await run_job(worker, self._clear)
        await run_job(worker, partial(self._directory.mkdir, 0o700))
        await uninterrupted(self._node.hold(files.pin))
        # Pin the database snapshot first, and check leadership second. This order ensures that the snapshot is older
        # than any snapshot taken by a later leader.
        if not self._node.leads:
            raise NoLeader("only the leader makes copies of the databases")
        await run_job(worker, partial(files.write, self._directory, self._spare_bytes))

    async def _keep_only(self, copies: Sequence[Copy], objects: Objects) -> None:
        """Delete the log entries and objects in NATS that are not needed by `copies`.

        `copies` has the latest database copy, followed by the previous one if there is one.
        """
        await objects.delete(partial(is_obsolete, kept=copies, through=copies[0].index))
        if copies[1:]:
            await self.purge_below(min(copy.index for copy in copies))

    async def purge_below(self, index: int) -> None:
        """Remove the entries below `index` from the log. Raises Unavailable if this node has not applied that entry."""
        # If `index` were beyond the end of the log, NATS would delete all entries and continue numbering at `index`.
        if index > self._node.engine.applied_index:
            raise Unavailable(
                f"the log cannot be purged below entry {index}, which this node has not applied"
            )
        if index > 1:  # NATS deletes all messages if `seq` is 0, or in some versions 1
            await self._connection.api(f"STREAM.PURGE.{self._connection.names.stream}", {"seq": index})

    def _spare_bytes(self) -> int:
        storage = self._node.config.storage
        free = self._node.dependencies.files.free_bytes(self._directory)
        return free - storage.reserve_bytes - 2 * storage.segment_bytes

    def _clear(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)  # if this fails, the next `mkdir` reports it


async def prepare(
    config: Config, dependencies: Dependencies, connection: Connection, log: StreamState
) -> None:
    """Download and install the latest usable database copy from NATS, if this node needs one.

    It needs one if it has no entries yet, or if its next entry was purged from the log. The node must be closed. Raises
    Unavailable (try again), DiskFull, and the errors of `Node.open`.
    """
    copies = [copy for copy in await recorded_copies(connection) if copy.index + 1 >= log.first_seq]
    if not copies and log.first_seq <= 1:
        return
    async with copy_thread(dependencies) as worker:
        cache = _Cache(config, dependencies)
        try:
            last_index = await run_job(worker, cache.open)
            purged = last_index + 1 < log.first_seq
            if last_index and not purged:
                return
            why = "the log names no copy; if `shoal restore` was interrupted, run it again"
            for copy in copies[:2]:
                _log.info("downloading the databases as of entry %d (%d bytes)", copy.index, copy.size)
                try:
                    await cache.fill(copy, Objects(connection, worker), worker)
                except TransferRefused as error:
                    why = error.detail
                    _log.warning("the copy %s cannot be used: %s", copy.folder, why)
                else:
                    return
            if purged:
                raise Unavailable(
                    f"this node needs a copy of the databases, because the log begins at entry {log.first_seq}, "
                    f"but {why}"
                )
        finally:
            worker.submit(cache.close)


class _Cache:
    """Replaces the databases of a closed node with a copy from NATS, but only once that copy is complete."""

    def __init__(self, config: Config, dependencies: Dependencies) -> None:
        self._config = config
        self._dependencies = dependencies
        self._files = dependencies.files
        self._places = layout_of(config)
        self._opened = ExitStack()
        self.close = self._opened.close

    def open(self) -> int:
        """Lock and recover the data directory, and return the index of the last entry in its journal."""
        config, places = self._config, self._places
        for directory in (config.data_dir, *(other.parent for other in places.other_directories)):
            self._opened.callback(Lock(directory, self._files).close)
        reserve = Reserve(self._files, config.data_dir, config.storage.reserve_bytes)
        opened = recover(config, self._dependencies, places, reserve)
        self._opened.callback(opened.journal.close)
        opened.engine.close()
        self._journal, self._old_stores = opened.journal, sorted(opened.engine.created.items())
        self._current = current_generation(self._files, places)
        self._next = next_generation(self._current)
        for note in opened.notes:
            _log.warning("%s", note)
        return opened.journal.last_index

    async def fill(self, copy: Copy, objects: Objects, worker: Worker) -> None:
        """Download the database copy from NATS into new directories, and then switch to the new files."""
        require_supported(copy.state.configuration.feature_level)
        files, places = self._files, self._places
        directories = [places.of_store(self._next, store.name) for store in copy.state.stores]
        directories.append(places.directory(self._next))
        try:
            await run_job(worker, self._discard_next)
            for directory, name, stored in zip(directories, file_names(copy.state), copy.files, strict=True):
                await run_job(worker, partial(make_directory, files, directory))
                fd = await run_job(worker, partial(files.create, directory / name))
                try:
                    await objects.get(stored, partial(files.write, fd))
                    await run_job(worker, partial(files.sync_data, fd))
                finally:
                    worker.submit(partial(files.close, fd))
                await run_job(worker, partial(files.sync_dir, directory))
        except (OSError, TransferRefused) as error:
            await run_job(worker, self._discard_next)
            if is_disk_full(error):
                raise DiskFull(
                    f"{self._config.data_dir} has no space for a copy of the databases, which needs "
                    f"{copy.size:,} bytes: free some space, then start again"
                ) from error
            raise
        await run_job(worker, partial(self._install, copy.state))

    def _discard_next(self) -> None:
        for directory in (self._places.directory(self._next), *self._places.others(self._next)):
            empty(self._files, directory)

    def _install(self, state: TransferState) -> None:
        at = (state.index, state.term, state.configuration, state.configuration_index)
        install = Install(*at, self._next, self._current, self._old_stores)
        write_intent(self._files, self._places, install)
        complete(self._files, self._places, self._journal, install)
