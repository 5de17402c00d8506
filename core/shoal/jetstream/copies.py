"""Compacts the JetStream log by storing copies of the leader's databases in a NATS bucket.

A new node starts from such a copy. A copy is valid only once a record in the log names it. These rules keep copying
safe, even if it is interrupted or two nodes copy at once:

- Each copy has a new folder, so nothing is ever overwritten.
- A copy is verified and read back before it is recorded.
- The log keeps all entries after the second newest copy, so either of the two newest copies is usable. Only a log
  that is full or damaged is purged up to the newest copy.
- A node never deletes a copy that is newer than the latest recorded copy that the node knows.

`Copies.poll` begins with a *survey* of what NATS holds. A copy is *usable* if all its files are there, and the log
still has the entries after it. The leader makes a new one if the log or the newest copy is damaged, if the log has
grown enough, or if hard-deleted data must leave NATS. `make` writes it to a local folder, uploads it, records it, and
purges.
"""

from __future__ import annotations

import asyncio
import logging
import re
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import apsw
import msgspec

from shoal.base.findings import Finding
from shoal.base.futures import resolve, uninterrupted
from shoal.errors import DiskFull, NoLeader, NotFound, ShoalError, StorageError, Unavailable
from shoal.jetstream.connection import Connection
from shoal.jetstream.objects import Objects, Stored
from shoal.jetstream.records import decode
from shoal.jetstream.streams import StreamState, bucket_state, ensure_bucket, get_message, stream_state
from shoal.node.node import Node
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.transfer.chunk_format import TransferState
from shoal.storage.transfer.file_copy import FileCopy, file_names
from shoal.system.node_files import COPY_FOLDER

POLL_S: Final = 1.0
IDLE_POLLS: Final = 5
"""A cluster is idle after this many polls without an entry. A follower checks NATS only once in this many polls."""
RETRY_S: Final = 5.0
PAUSE_FACTOR: Final = 4
"""After copying the databases to NATS, the leader pauses for the copy's duration times this factor."""
_ERASING: Final = (
    "erasure is pending: deleted data stays in NATS until two new copies of the databases are stored"
)
_KEEP_DATA: Final = (
    "Keep the data directories of all nodes until the leader has stored a copy of the databases, and let nothing else "
    "purge or expire the streams"
)
_FOLDER: Final = re.compile(r"([0-9]+)-[0-9a-f]{16}")

_log = logging.getLogger("shoal.jetstream")


class Copy(msgspec.Struct, frozen=True):
    """The log record that describes a database copy in NATS.

    `files` has one item for each database file, in the order that the function `file_names` returns.
    """

    folder: str
    state: TransferState
    files: tuple[Stored, ...]
    erased: int = 0
    """The entry up to which hard deletes and drops had been erased from the databases when they were copied."""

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
    names = connection.names
    sequence = 0
    copies = []
    parts: list[bytes] = []
    while message := await get_message(connection, names.stream, sequence + 1, f"{names.log}.copy"):
        # A message is the pair (sequence number, body).
        follows = message[0] == sequence + 1
        sequence = message[0]
        record = decode(message[1])
        # A long record comes in parts with consecutive sequence numbers. An interrupted one is ignored.
        if record is None or (record.part and not (follows and record.part == len(parts))):
            continue
        # Part 0 begins a new list, and any other part is appended.
        parts[record.part :] = [record.data]
        try:
            if len(parts) == record.parts:
                copies.append(msgspec.json.decode(b"".join(parts), type=Copy))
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


class Survey(msgspec.Struct, frozen=True):
    """What NATS holds: the `log`, the `copies` that it lists, and those that a new node can use, newest first."""

    log: StreamState
    copies: list[Copy]
    usable: list[Copy]

    def damage(self) -> str | None:
        """Say why NATS alone could not rebuild a node, or return None if it could."""
        if self.log.deleted:
            return f"{self.log.deleted} of the log's entries were deleted"
        if self.log.first_seq > 1 and not self.usable:
            return f"the log begins at entry {self.log.first_seq}, and no complete copy has the earlier ones"
        return None

    @property
    def erased(self) -> int:
        """The entry up to which neither the log nor a copy holds anything that was hard-deleted or dropped."""
        # A log that was never purged still has everything that was deleted.
        if self.log.first_seq <= 1:
            return 0
        return min(
            (copy.erased for copy in self.copies[:2] if copy.index + 1 >= self.log.first_seq), default=0
        )

    def grown_bytes(self, index: int) -> int:
        """Estimate how much the log has grown between the latest copy's record and entry `index`."""
        copied = self.copies[0].index + 1 if self.copies else 0
        return self.log.size_bytes * max(0, index - copied) // max(self.log.messages, 1)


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

    `record` appends a log entry that describes a finished copy. `is_full` says whether NATS refuses to append.
    """

    def __init__(
        self,
        node: Node,
        connection: Connection,
        record: Callable[[bytes], Awaitable[object]],
        is_full: Callable[[], bool] = lambda: False,
    ) -> None:
        self._node = node
        self._connection = connection
        self._record = record
        self._is_full = is_full
        self._directory = node.config.data_dir / COPY_FOLDER
        self._now_s = asyncio.get_running_loop().time
        self._making = asyncio.Lock()
        self._polled_index = -1
        self._quiet_polls = 0
        self._pause_until_s = self._retry_at_s = 0.0
        """The pause after a copy holds back only copies that can wait.

        After a failure, `_retry_at_s` holds back all.
        """
        self._complete: tuple[StreamState | None, dict[str, bool]] = (None, {})
        """Which copies were complete, and the state of the bucket at that time."""
        self._room_requests: list[asyncio.Future[bool]] = []
        self._woken = asyncio.Event()
        self._danger = self._failure = ""
        """The texts of two findings, or "": NATS alone cannot rebuild a node, and the last attempt to copy failed."""
        self._erased_in_nats = 0

    @property
    def findings(self) -> list[Finding]:
        """Say if NATS alone could not rebuild a node, and why the last attempt to copy the databases failed."""
        is_erasing = self._node.leads and self._erased_in_nats < self._node.jobs.erasure.erased_index
        found = (
            Finding("nats-copies", "critical", self._danger, _KEEP_DATA, "missing"),
            Finding(
                "nats-copies", "warning", self._failure, "Correct that: the leader keeps trying", "failed"
            ),
            Finding("erasure", "warning", _ERASING if is_erasing else "", "Keep the leader running", "nats"),
        )
        return [each for each in found if each.what]

    async def run(self) -> None:
        """Copy the databases to NATS whenever a copy is due. Cancel and await this task before closing the node."""
        async with self._making:
            await run_job(self._node.helper, self._clear)  # Remove any temporary copy left by a crash.
        for number in count(1):
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._woken.wait()
            self._woken.clear()
            requests = self._room_requests
            self._room_requests = []
            progress = False
            if self._node.leads or self._danger or self._is_full() or number % IDLE_POLLS == 0:
                progress = await self._try_to_poll(needs_room=bool(requests) or self._is_full())
            for request in requests:
                resolve(request, progress)

    async def make_room(self) -> bool:
        """Let `run` take one step towards an empty log at once. Returns False if it can do nothing now."""
        request: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._room_requests.append(request)
        self._woken.set()
        return await request

    async def _try_to_poll(self, *, needs_room: bool) -> bool:
        began_s = self._now_s()
        try:
            return await self.poll(needs_room=needs_room)
        except (NoLeader, NotFound):
            # The next leader will copy the databases, and the driver reports a missing log.
            self._failure = ""
        except (ShoalError, OSError, apsw.Error) as error:
            # Attempts that keep failing must not keep the disk busy. But a first failure is usually a restart of NATS,
            # and its duration was then spent waiting for a timeout.
            pause_s = PAUSE_FACTOR * (self._now_s() - began_s) if self._failure else 0
            self._retry_at_s = self._now_s() + max(pause_s, RETRY_S)
            failure = f"the log keeps growing, because copying the databases failed: {error}"
            if not self._failure:
                _log.warning("%s", failure)
            self._failure = failure
        return False

    async def poll(self, *, needs_room: bool = False) -> bool:
        """Check that NATS can rebuild a node. On the leader, store a copy if it cannot, or if one is due.

        Returns whether a copy was stored or the log was purged. Raises the same errors as `make`.
        """
        try:
            survey = await self.survey()
        except Unavailable:
            return False  # the driver reports that NATS does not respond
        index = self._node.consensus.commit_index
        log = survey.log
        latest = next(iter(survey.usable), None)
        self._quiet_polls = self._quiet_polls + 1 if index == self._polled_index else 0
        self._polled_index = index
        # Purge a full log up to the latest copy, although that makes the previous copy useless.
        if needs_room and latest is not None and log.first_seq <= latest.index < index:
            await self._keep_only([latest], below=latest.index + 1)
            return True
        if self._now_s() < self._retry_at_s:
            return False
        if self._node.leads and self._needs_copy(survey, needs_room=needs_room):
            await self.make()
            await self.survey()
            return True
        self._failure = ""
        if self._node.leads and survey.usable[1:] and log.first_seq < survey.usable[1].index:
            await self._keep_only(survey.usable, below=survey.usable[1].index)  # a purge was interrupted
        return False

    def _needs_copy(self, found: Survey, *, needs_room: bool) -> bool:
        # The two lists begin differently if the newest copy is not usable.
        if found.damage() or found.copies[:1] != found.usable[:1]:
            return True
        grown_bytes = found.grown_bytes(self._node.sequencer.decider.applied_index)
        limit = found.log.max_bytes
        # The log holds what has grown since the previous copy, which is up to twice this share of its limit.
        if (needs_room and grown_bytes) or (limit is not None and 4 * grown_bytes >= limit):
            return True
        # NATS may still hold data that this node has already erased from its databases.
        if found.erased < self._node.jobs.erasure.erased_index and self._now_s() >= self._pause_until_s:
            return True
        copy_bytes = found.copies[0].size if found.copies else 0
        after_bytes = self._node.config.nats.copy_after_bytes
        is_idle = self._quiet_polls >= IDLE_POLLS
        return self._now_s() >= self._pause_until_s and is_due(
            grown_bytes, copy_bytes, after_bytes, idle=is_idle
        )

    async def survey(self) -> Survey:
        """Find out what NATS holds, and update `findings`. Raises Unavailable, and NotFound if the log is missing."""
        log = await stream_state(self._connection)
        copies = await recorded_copies(self._connection)
        try:
            bucket = await bucket_state(self._connection)
        except NotFound:
            _log.warning("the bucket %s was deleted: creating it again", self._connection.names.bucket)
            await ensure_bucket(self._connection)
            bucket = await bucket_state(self._connection)
        known = self._complete[1] if bucket == self._complete[0] else {}
        objects = Objects(self._connection, self._node.helper)
        complete = {}
        for copy in copies[:2]:
            if (is_complete := known.get(copy.folder)) is None:
                is_complete = all([await objects.has(file) for file in copy.files])
            complete[copy.folder] = is_complete
        self._complete = (bucket, complete)
        usable = [copy for copy in copies[:2] if complete[copy.folder] and copy.index + 1 >= log.first_seq]
        found = Survey(log, copies, usable)
        self._note(found.damage())
        self._erased_in_nats = found.erased
        return found

    def _note(self, damage: str | None) -> None:
        if damage is None:
            self._danger = ""
            return
        danger = f"NATS alone cannot rebuild a node, because {damage}"
        if not self._danger:
            _log.warning("%s. %s", danger, _KEEP_DATA)
        self._danger = danger

    async def make(self) -> Copy:
        """Store a copy of the databases in NATS, then remove the log entries and copies that are no longer needed.

        Raises NoLeader, Unavailable, DiskFull, DatabaseCorrupt or TransferRefused. The latest earlier copy stays usable
        after an error.
        """
        node = self._node
        began_s = self._now_s()
        async with self._making, copy_thread(node.dependencies) as worker:
            files = FileCopy(node.engine)
            erased = node.jobs.erasure.erased_index
            try:
                await self._write(files, worker)
                survey = await self.survey()
                copy = await self._upload(files.state, survey, Objects(self._connection, worker))
            finally:
                for damage in files.damage:
                    node.report_damage(damage)
                files.stopping = True
                worker.submit(files.close)
                worker.submit(self._clear)
            copy = msgspec.structs.replace(copy, erased=erased)
            await self._record(msgspec.json.encode(copy))
            _log.info("stored a copy of the databases as of entry %d (%d bytes)", copy.index, copy.size)
            if survey.log.deleted:  # no earlier copy leads past the deleted entries
                await self._keep_only([copy], below=copy.index + 1)
            else:
                previous = survey.usable[:1]
                # The entry of a hard delete may also have appends to the deleted stream, so it must not stay.
                below = max(previous[0].index, previous[0].erased + 1) if previous else 0
                await self._keep_only([copy, *previous], below=min(below, copy.index))
        self._failure = ""
        self._pause_until_s = self._now_s() + PAUSE_FACTOR * (self._now_s() - began_s)
        return copy

    async def _upload(self, state: TransferState, found: Survey, objects: Objects) -> Copy:
        """Upload the temporary copy. If the bucket has no space for three copies, give up the oldest."""
        # A copy that seems incomplete is kept at first, because a NATS server may have responded with an old state.
        kept = found.copies[:2]
        while True:
            # Interrupted uploads are removed first, because they may have filled the bucket.
            await objects.delete(partial(is_obsolete, kept=kept, through=state.index))
            try:
                return await upload(objects, self._directory, state, self._node.dependencies.entropy)
            except DiskFull:
                if kept == found.usable[:1]:
                    raise
                kept = found.usable[:1]

    async def _write(self, files: FileCopy, worker: Worker) -> None:
        await run_job(worker, self._clear)
        await run_job(worker, partial(self._directory.mkdir, 0o700))
        await uninterrupted(self._node.hold(files.pin))
        # Pin the database snapshot first, and check leadership second. This order ensures that the snapshot is older
        # than any snapshot taken by a later leader.
        if not self._node.leads:
            raise NoLeader("only the leader makes copies of the databases")
        await run_job(worker, partial(files.write, self._directory, self._spare_bytes))

    async def _keep_only(self, copies: Sequence[Copy], *, below: int) -> None:
        """Delete the objects that are older than `copies`, which begin with the latest, and purge the log `below`."""
        objects = Objects(self._connection, self._node.helper)
        await objects.delete(partial(is_obsolete, kept=copies, through=copies[0].index))
        await self.purge_below(below)

    async def purge_below(self, index: int) -> None:
        """Remove the entries below `index` from the log. Raises Unavailable if this node has not read that entry."""
        # If `index` were beyond the end of the log, NATS would delete all entries and continue numbering at `index`.
        if index > self._node.consensus.commit_index:
            raise Unavailable(f"the log cannot be purged below entry {index}, which this node has not read")
        if index > 1:  # NATS deletes all messages if `seq` is 0, or in some versions 1
            await self._connection.api(f"STREAM.PURGE.{self._connection.names.stream}", {"seq": index})

    def _spare_bytes(self) -> int:
        storage = self._node.config.storage
        free = self._node.dependencies.files.free_bytes(self._directory)
        return free - storage.reserve_bytes - 2 * storage.segment_bytes

    def _clear(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)  # if this fails, the next `mkdir` reports it
