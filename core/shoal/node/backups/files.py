"""Backs up all databases of a running node as one file, which is sent in parts.

Events are read in small transactions. All other data is read in a single transaction, which must be short because it
stops SQLite from truncating its write-ahead logs. The non-event data is therefore buffered in a temporary file, so that
a slow receiver cannot prolong the transaction.
"""

# The `Exporter` reads the databases in four steps. `begin` plans what to send, and makes the `manifest`. `events`
# yields the events while appends continue. `hold` then pins one committed state, and `rest` yields all that remains of
# that state. For an incremental backup, `before` has the previous backup's last log entry, and its last position
# (`after`) in each store.

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from contextlib import ExitStack, aclosing
from functools import partial
from itertools import chain
from tempfile import SpooledTemporaryFile
from typing import TYPE_CHECKING, Final

import shoal
from shoal.base.address import is_loopback, split_address
from shoal.base.futures import uninterrupted
from shoal.errors import ConfigError, DatabaseCorrupt, InvalidRequest, TooBusy, Unavailable
from shoal.node.backups.ports import BackedUpNode
from shoal.raft.history import history_id
from shoal.security.tokens import TokenFile
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.tables.database import ended_by, origins_in
from shoal.storage.transfer.backup_file import BackupHead, BackupWriter, Foot, Since, decode_since
from shoal.storage.transfer.chunk_format import Manifest, encode_cursor

if TYPE_CHECKING:
    from shoal.storage.transfer.exporter import Exporter

PART_BYTES: Final = 256 * 1024
IN_MEMORY_BYTES: Final = 1024 * 1024
"""The size up to which a backup buffers its non-event data in memory. Larger data goes to a temporary file."""


def origins_of(node: BackedUpNode) -> dict[str, int]:
    """Map the id of each history from which the node's data descends to the last log entry that it has of that history.

    This includes a history that a recovery has just ended, and that the catalogue does not list as an origin yet.
    """
    meta = dict(node.engine.catalog.meta)
    index = node.sequencer.decider.applied_index
    ended = ended_by(node.consensus.configuration, meta, node.engine.identity.cluster_id, index)
    return {} if node.engine.is_new else origins_in(meta) | ended


def histories_of(node: BackedUpNode) -> Callable[[int], str]:
    """Return a function that gives the present history id of the store that an entry created, or for 0 of the log."""
    return partial(history_id, node.consensus.configuration, node.engine.identity.cluster_id)


def asks_for_token(node: BackedUpNode) -> bool:
    """Return whether the node's server refuses requests without a token. Blocks."""
    config = node.config
    # A member's file of tokens may lag behind its log.
    has_shared_tokens = config.mode != "single" and node.engine.shared_tokens.index > 0
    if has_shared_tokens or not is_loopback(split_address(config.listen)[0]):
        return True
    try:
        return TokenFile(config.data_dir).requires_token()
    except ConfigError:  # The server then refuses all requests.
        return True


class Backups:
    """Makes backups of one node, one at a time. `is_own` says that they are for the node's own `backup_dir`."""

    def __init__(self, node: BackedUpNode, *, is_own: bool = False) -> None:
        self._is_own = is_own
        self._node = node
        self._busy = False

    async def parts(self, since: str | None) -> AsyncGenerator[bytes, None]:
        """Yield the parts of a backup file.

        For an incremental backup, `since` marks the end of the previous backup, in the format of `encode_since`.
        InvalidRequest, TooBusy or Unavailable may be raised before the first part is yielded.
        """
        self._node.replica.require_stores()
        before = None if since is None else decode_since(since)
        if self._busy:
            raise TooBusy("another backup of this node is being made: try again when it is done")
        self._busy = True
        worker = self._node.dependencies.workers("backup", 1)
        opened = ExitStack()
        exporter = self._node.make_exporter(anonymous=True)
        opened.callback(exporter.close)
        try:
            with self._node.backup_runs.running(is_own=self._is_own, is_full=before is None) as run:
                exporter.on_step = run.advance
                async with aclosing(self._generate(worker, opened, exporter, before)) as parts:
                    async for part in parts:
                        yield part
                        run.share = exporter.share
                        run.advance()
        except DatabaseCorrupt:
            if exporter.damage is None:
                raise
        finally:
            await uninterrupted(self._finish(worker, opened))
        # This comes last, because the report may stop the node, and the receiver should still learn why.
        if exporter.damage is not None:
            self._node.report_damage(exporter.damage)
            raise self._refusal()

    def _refusal(self) -> DatabaseCorrupt:
        return DatabaseCorrupt(
            f"no usable backup can be made, because {' '.join(self._node.info()['damage'])}"
        )

    async def _finish(self, worker: Worker, opened: ExitStack) -> None:
        """Close the backup's resources on the worker thread, because that thread may still be reading from them."""
        try:
            await run_job(worker, opened.close)
        finally:
            await run_job(worker, worker.close)
            self._busy = False

    async def _generate(
        self, worker: Worker, opened: ExitStack, exporter: Exporter, before: Since | None
    ) -> AsyncGenerator[bytes, None]:
        node = self._node
        writer = BackupWriter()
        # Known damage to events or snapshots rules out a full backup. An increment may not need the damaged part.
        if before is None and any(each.positions or each.snapshot for each in node.engine.damage):
            raise self._refusal()
        history_of = histories_of(node)
        head = self._head(before, history_of(0))
        cursor = None if before is None else encode_cursor(before.stores)
        # Start the export through `hold`, which first commits pending writes to SQLite so that the exporter sees them.
        # `hold` runs `begin` on the writer thread, so no store can be dropped at the same time.
        await uninterrupted(node.hold(partial(exporter.begin, cursor, 0 if before is None else before.index)))
        if before is not None:
            heads = {name: store.head for name, store in node.stores.items()}
            _require_continued(exporter.manifest, before, exporter.rechained_index, heads)
        yield writer.head(head)
        async for part in self._paced(_next_parts(worker, _framed(writer, exporter.events()))):
            yield part
        await uninterrupted(node.hold(exporter.hold))
        rest = _spooled(_framed(writer, exporter.rest()), str(node.config.data_dir), self._has_space)
        opened.callback(rest.close)
        async for part in _next_parts(worker, rest):
            yield part
        histories = {each.created_index: history_of(each.created_index) for each in exporter.cursor}
        needs_token = await run_job(worker, partial(asks_for_token, node))
        yield writer.foot(Foot(exporter.index, exporter.cursor, exporter.members, histories, needs_token))

    async def _paced(self, parts: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
        """Yield the parts. While appends are in progress, throttle the backup to a duty cycle of 50%."""
        loop = asyncio.get_running_loop()
        counters = self._node.sequencer.decider.counters
        began = loop.time()
        entries = counters.entries
        async for part in parts:
            if counters.entries != entries:
                await asyncio.sleep(loop.time() - began)
            yield part
            began = loop.time()
            entries = counters.entries

    def _head(self, before: Since | None, history: str) -> BackupHead:
        """Return the header of a new backup file. For an incremental backup, `before` identifies the previous backup.

        Raises InvalidRequest if the previous backup is from another cluster, or was made before a restore.
        """
        node = self._node
        made_us = node.dependencies.clock.epoch_ms() * 1_000
        if before is None:
            return BackupHead(shoal.__version__, made_us, history, origins=origins_of(node))
        if before.history != history:
            raise InvalidRequest(
                f"{before.base_name} is a backup of another node or cluster, or this node has since been restored "
                "or recovered: make a full backup, without --after",
                pointer="since",
            )
        return BackupHead(
            shoal.__version__, made_us, history, before.base, before.base_name, origins_of(node)
        )

    def _has_space(self) -> bool:
        """Whether a temporary file may grow without taking disk space that appends need."""
        storage = self._node.config.storage
        free = self._node.dependencies.files.free_bytes(self._node.config.data_dir)
        return free > storage.reserve_bytes + 2 * storage.segment_bytes


def _require_continued(
    manifest: Manifest, before: Since, rechained_index: int, heads: dict[str, int]
) -> None:
    """Check that an incremental backup of this node can continue the previous backup.

    Raises Unavailable if this node is behind that backup, and InvalidRequest if their events differ.
    """
    if manifest.index < before.index:
        raise Unavailable(
            f"this node does not yet have everything that is in {before.base_name}: back up another node, or "
            "try again later"
        )
    # A salvage at the entry `rechained_index` may have changed the hashes of the events that were backed up earlier.
    if before.index < rechained_index:
        raise InvalidRequest(
            f"the data was salvaged after {before.base_name} was made: make a full backup, without --after",
            pointer="since",
        )
    had = {store.key: store.after for store in before.stores}
    for store in manifest.stores:
        # The exporter plans to start from 0 if the node has another event at the previous backup's last position. The
        # second condition finds a backup that reaches beyond the end of the store.
        if store.after != had.get(store.key, 0) or store.after > heads.get(store.name, store.after):
            raise InvalidRequest(
                f"the events of store {store.name} do not match those in {before.base_name}: make a full backup, "
                "without --after",
                pointer="since",
            )


async def _next_parts(worker: Worker, parts: Iterator[bytes]) -> AsyncGenerator[bytes, None]:
    """The items of a blocking iterator, each read on the worker's thread."""
    while (part := await run_job(worker, partial(next, parts, None))) is not None:
        yield part


def _framed(writer: BackupWriter, chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Frame the chunks for the backup file, and yield them joined into parts of about `PART_BYTES`."""
    framed: list[bytes] = []
    size = 0
    for chunk in chunks:
        framed.append(writer.chunk(chunk))
        size += len(chunk)
        if size >= PART_BYTES:
            yield b"".join(framed)
            framed.clear()
            size = 0
    if framed:
        yield b"".join(framed)


def _spooled(
    parts: Iterator[bytes], directory: str, has_space: Callable[[], bool]
) -> Generator[bytes, None, None]:
    """Buffer all parts in a temporary file, then yield them.

    If disk space runs low, yield what is buffered, and then the remaining parts directly.
    """
    left: Iterator[bytes] = iter(())
    with SpooledTemporaryFile(IN_MEMORY_BYTES, dir=directory) as file:
        for part in parts:
            if not has_space():
                left = chain([part], parts)
                break
            file.write(part)
        file.seek(0)
        yield from iter(partial(file.read, PART_BYTES), b"")
    yield from left
