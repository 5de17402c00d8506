"""Fills the cache of a closed node from a copy of the databases in NATS.

The *cache* is the node's own journal and databases. In JetStream mode, the original of the log is in NATS.
"""

# For example, a node stops at entry 100, and the leader later purges the log up to entry 500. The node cannot replay
# the entries in between. So it downloads a copy into a new generation (set of database files), checks that the copy
# continues its own events, and only then switches to it.

from __future__ import annotations

import asyncio
import logging
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from shoal.config import Config
from shoal.errors import DiskFull, TransferRefused, Unavailable
from shoal.jetstream.connection import Connection, remembered
from shoal.jetstream.copies import Copy, copy_thread, recorded_copies
from shoal.jetstream.identity import LOST
from shoal.jetstream.objects import Objects
from shoal.jetstream.records import LogLost
from shoal.jetstream.streams import StreamState
from shoal.model.machine.feature_levels import require_supported
from shoal.raft.history import history_id
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import make_directory
from shoal.storage.disk.free_space import Reserve, is_disk_full
from shoal.storage.disk.generation import current_generation, layout_of, next_generation
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.recovery import Lock, recover
from shoal.storage.tables.database import open_connection, read_meta
from shoal.storage.transfer.chunk_format import TransferState
from shoal.storage.transfer.file_copy import file_names
from shoal.storage.transfer.install import Install, complete, empty, write_intent
from shoal.system.node_files import STREAM_FILE

_log = logging.getLogger("shoal.jetstream")


class NoCopy(Unavailable):
    """An empty node cannot start, because NATS has neither the beginning of the log nor a usable copy."""


async def prepare(
    config: Config, dependencies: Dependencies, connection: Connection, log: StreamState
) -> list[Copy]:
    """Download and install the latest usable database copy from NATS, if this node needs one.

    It needs one if it has no entries yet, or if its next entry was purged from the log. The node must be closed.
    Returns the copies that turned out to be unusable.

    Raises LogLost if the node has events that the copy lacks, and leaves them in place. Also raises NoCopy, Unavailable
    (try again), DiskFull, and the errors of `Node.open`.
    """
    # This is the creation time of the stream that the node last used, None if it has used none, or LOST if that stream
    # has lost the node's entries.
    created = await remembered(config.data_dir)
    copies = [copy for copy in await recorded_copies(connection) if copy.index + 1 >= log.first_seq]
    # After LOST, the node may have the only copy of some events, so no download may replace them. Without copies, a log
    # that still has its first entry can simply be replayed.
    if created == LOST or (not copies and log.first_seq <= 1):
        return []
    async with copy_thread(dependencies) as worker:
        cache = _Cache(config, dependencies, same_stream=created in {None, log.created})
        unusable: list[Copy] = []
        try:
            last_index = await run_job(worker, cache.open)
            purged = last_index + 1 < log.first_seq
            if last_index and not purged:
                return []
            why = "the log names no copy"
            # The copies are sorted newest first, and the leader keeps only the two newest.
            for copy in copies[:2]:
                _log.info("downloading the databases as of entry %d (%d bytes)", copy.index, copy.size)
                try:
                    await cache.fill(copy, Objects(connection, worker), worker)
                except TransferRefused as error:
                    why = error.detail
                    unusable.append(copy)
                    _log.warning("the copy %s cannot be used: %s", copy.folder, why)
                else:
                    # The data now comes from the present stream. Without this file, the driver records that stream's
                    # creation time when it opens.
                    await asyncio.to_thread((config.data_dir / STREAM_FILE).unlink, missing_ok=True)
                    return unusable
            # A node that has data opens even without a copy, and waits for one while it runs.
            if purged and not last_index:
                raise NoCopy(
                    f"this node needs a copy of the databases, because the log begins at entry {log.first_seq}, "
                    f"but {why}. Start a node that has its data directory, and it stores a copy. "
                    "If `shoal restore` was interrupted, run it again"
                )
            return unusable
        finally:
            worker.submit(cache.close)


class _Cache:
    """Replaces the databases of a closed node with a copy from NATS, but only once that copy is complete."""

    def __init__(self, config: Config, dependencies: Dependencies, *, same_stream: bool) -> None:
        self._config = config
        self._same_stream = same_stream
        self._dependencies = dependencies
        self._files = dependencies.files
        self._places = layout_of(config)
        self._opened = ExitStack()
        self.close = self._opened.close

    def open(self) -> int:
        """Lock and recover the data directory, and return the index of the last entry in its journal."""
        config = self._config
        places = self._places
        for directory in (config.data_dir, *(other.parent for other in places.other_directories)):
            self._opened.callback(Lock(directory, self._files).close)
        reserve = Reserve(self._files, config.data_dir, config.storage.reserve_bytes)
        opened = recover(config, self._dependencies, places, reserve)
        self._opened.callback(opened.journal.close)
        with closing(opened.engine) as engine:
            # A store's key is its name and the index of the entry that created it.
            self._paths = {key: engine.file_of(*key) for key in engine.created.items()}
        self._journal = opened.journal
        self._old_stores = sorted(opened.engine.created.items())
        self._current = current_generation(self._files, places)
        self._next = next_generation(self._current)
        for note in opened.notes:
            _log.warning("%s", note)
        return opened.journal.last_index

    async def fill(self, copy: Copy, objects: Objects, worker: Worker) -> None:
        """Download the database copy from NATS into new directories, and then switch to the new files."""
        require_supported(copy.state.configuration.feature_level)
        files = self._files
        places = self._places
        # A copy has a file for each store, and then the catalogue. These are their directories, in the same order.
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
            await run_job(worker, partial(self._require_continued, copy.state, directories))
        except (OSError, TransferRefused, LogLost) as error:
            await run_job(worker, self._discard_next)
            if is_disk_full(error):
                raise DiskFull(
                    f"{self._config.data_dir} has no space for a copy of the databases, which needs "
                    f"{copy.size:,} bytes: free some space, then start again"
                ) from error
            raise
        await run_job(worker, partial(self._install, copy.state))

    def _require_continued(self, state: TransferState, directories: list[Path]) -> None:
        """Raise LogLost if the downloaded copy belongs to another history, which the purged log can no longer show."""
        if not self._paths:
            return
        # The empty arguments stand for a cluster and a store, which do not matter for the comparison.
        histories = {history_id(each.configuration, "", 0) for each in (state, self._journal)}
        # These are the downloaded and the local file of each store that both sides have. `zip` ends before the
        # catalogue.
        both = (
            (directory / name, self._paths[store.key])
            for directory, name, store in zip(directories, file_names(state), state.stores, strict=False)
            if store.key in self._paths
        )
        if (
            # The copy is of a later entry, and terms never decrease within one log.
            state.term < self._journal.last_term
            # NATS can change the creation time of an intact stream, so a stream that looks new is accepted if the
            # history id is unchanged.
            or not (self._same_stream or len(histories) == 1)
            or not all(_continues(copied, cached, self._dependencies.vfs) for copied, cached in both)
        ):
            raise LogLost(
                f"the copy of the databases as of entry {state.index} differs from the node's events"
            )

    def _discard_next(self) -> None:
        for directory in (self._places.directory(self._next), *self._places.others(self._next)):
            empty(self._files, directory)

    def _install(self, state: TransferState) -> None:
        at = (state.index, state.term, state.configuration, state.configuration_index)
        install = Install(*at, self._next, self._current, self._old_stores)
        # The switch takes several steps. Once the intent is on the disk, the next start finishes them after a crash.
        write_intent(self._files, self._places, install)
        complete(self._files, self._places, self._journal, install)


def _continues(copied: Path, cached: Path, vfs: str | None) -> bool:
    """Whether the database `copied` is a later state of `cached`, judged by an event that both still have."""
    with (
        closing(open_connection(copied, cache_bytes=0, vfs=vfs)) as new,
        closing(open_connection(cached, cache_bytes=0, vfs=vfs)) as old,
    ):
        head = read_meta(old).get("position", 0)
        query = "SELECT position, event_id FROM event WHERE position <= ? ORDER BY position DESC LIMIT 1"
        theirs = new.execute(query, (head,)).fetchone() or (0, None)
        ours = old.execute(query, (theirs[0],)).fetchone() or (0, None)
        # If the positions differ, the cache no longer has the copy's event, and there is nothing to compare.
        return bool(read_meta(new).get("position", 0) >= head and (ours[0] != theirs[0] or ours == theirs))
