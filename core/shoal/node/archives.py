"""Manages the node's archive directories. Events are copied there before they are removed from a store.

If a directory fails or hangs, the events bound for it are not removed. Other removals continue.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import shutil
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from shoal.base.findings import Finding
from shoal.base.installation import fitting
from shoal.base.jobs import Job
from shoal.base.portable.files import is_read_only
from shoal.errors import InvalidRequest, ShoalError, Unavailable
from shoal.node.others import Others
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import NO_SPACE
from shoal.storage.disk.marked import MARKER, NotMounted, mounted_device
from shoal.storage.disk.workers import Worker
from shoal.store.common.archives import Archived, ArchiveUnavailable, ErasedStreams, StreamNotArchived
from shoal.system.ownership import reason_of

CHECK_S: Final = 3.0
WRITE_S: Final = 60.0
"""How long a write to an archive directory may take before the directory is treated as unresponsive."""
FAILURE_REPORTED_S: Final = 900.0
"""How long the health report shows a failed archive write, unless the write is retried."""

_log = logging.getLogger("shoal.node")


class _Thread:
    """Runs one job at a time. While a job is overdue, further jobs fail at once instead of piling up."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self._running: asyncio.Future[object] | None = None
        self._deadline = 0.0

    async def run(self, job: Callable[[], object], timeout_s: float) -> object:
        """Run `job` on this thread, and return its result or exception. On a timeout, return a TimeoutError."""
        loop = asyncio.get_running_loop()
        while self._running is not None and not self._running.done():
            if loop.time() >= self._deadline:
                return TimeoutError()
            await asyncio.wait([self._running], timeout=self._deadline - loop.time())
        running = self._running = loop.create_future()
        self._deadline = loop.time() + timeout_s
        self.worker.submit(job, running.set_result)
        await asyncio.wait([running], timeout=timeout_s)
        return running.result() if running.done() else TimeoutError()


class Why(NamedTuple):
    """Why a directory cannot be written, and what to do."""

    reason: str
    remedy: str


class _Failure(NamedTuple):
    """The latest failed write to an archive.

    The failure is cleared only when the same `stream` is written successfully. Success with another stream proves
    little, because a nearly full disk may still accept smaller writes.
    """

    stream: tuple[str, str]
    """The name of the store and the id of the stream."""
    why: Why
    at_s: float


class _Archive:
    """One archive directory. Health checks run on their own thread, so that they never wait for a write."""

    def __init__(self, path: Path, dependencies: Dependencies) -> None:
        # Imported late, because only a node with an archive needs the format of exports and its compression.
        from shoal.storage.transfer.archive_files import ArchiveDirectory

        self.directory = ArchiveDirectory(dependencies.files, path, dependencies.entropy(6).hex())
        self.checks = _Thread(dependencies.workers("archive-check", 1))
        self.writes = _Thread(dependencies.workers("archive", 1))
        self.failure: _Failure | None = None
        self.writing: set[asyncio.Future[None]] = set()
        """Has a future for each call of `write` that has not ended, even if its turn on the thread has yet to come."""


class NodeArchives(Job):
    """Implements `shoal.store.common.archives.Archives`. `needed` returns the archives that policies name."""

    def __init__(
        self,
        paths: Mapping[str, Path],
        dependencies: Dependencies,
        *,
        others: Callable[[], Others],
        needed: Callable[[], Iterable[str]],
        backup_dir: Path | None,
    ) -> None:
        self.paths = {name: Path(path).absolute() for name, path in paths.items()}
        self._archives = {name: _Archive(path, dependencies) for name, path in self.paths.items()}
        self._loop = asyncio.get_running_loop()
        self._logged: dict[str, str] = {}
        """The problem that was last logged for each archive, so that it is not repeated."""
        self._others = others
        self._needed = needed
        self._by_cause = {"backup-failed": backup_dir} if backup_dir else {}
        """Maps the cause of a finding to its directory. Directories that fail together share the first one's cause."""
        self._by_cause |= {f"archive {name}": Path(paths[name]) for name in sorted(paths)}

    def require(self, name: str, *, everywhere: bool = False) -> None:
        if name not in self._archives:
            raise InvalidRequest(
                f"this node has no archive {name!r} (it has: {', '.join(self._archives) or 'none'}): "
                + _how_to_add(name),
                pointer="archive",
            )
        others = sorted(self._others().archives().items()) if everywhere else []
        if lacking := [node_id for node_id, names in others if names is not None and name not in names]:
            raise InvalidRequest(
                f"every node that can lead needs the archive {name!r}, and it is missing on {', '.join(lacking)}. "
                f"For each of them, {_how_to_add(name)}",
                pointer="archive",
            )
        if unknown := [node_id for node_id, names in others if names is None]:
            raise Unavailable(
                f"it is not known whether the archive {name!r} is configured on {', '.join(unknown)}: start the nodes "
                "that are down or remove them (shoal cluster remove), and try again"
            )

    def names_in_cluster(self) -> list[str]:
        """Return the names of the archives of this node, and of the other members as far as they are known."""
        others = self._others().archives().values()
        return sorted({*self._archives, *(name for names in others for name in names or ())})

    async def check(self, name: str) -> None:
        if why := await self._obstacle(name):
            raise self._unavailable(name, why)

    async def _obstacle(self, name: str) -> Why | None:
        archive = self._archives.get(name)
        if archive is None:
            return Why("this node lacks it", f"To add it to the node, {_how_to_add(name)}")
        return why_unwritable(
            await archive.checks.run(archive.directory.check, CHECK_S), archive.directory.path
        )

    async def write(self, name: str, archived: Archived) -> None:
        if (archive := self._archives.get(name)) is None:
            await self.check(name)  # this raises the error for an archive that the node lacks
            return
        ended = self._loop.create_future()
        archive.writing.add(ended)
        try:
            await self.check(name)
            await self._write(name, archive, archived)
        finally:
            archive.writing.remove(ended)
            ended.set_result(None)

    async def _write(self, name: str, archive: _Archive, archived: Archived) -> None:
        outcome = await archive.writes.run(partial(archive.directory.write, archived), WRITE_S)
        stream = archived.store, archived.events[0].stream_id
        if why := why_unwritable(outcome, archive.directory.path):
            # Record the failure for the health checks. An unmounted disk needs no record, because the health checks
            # test for that directly.
            if not isinstance(outcome, NotMounted):
                archive.failure = _Failure(stream, why, self._loop.time())
            if isinstance(outcome, NotMounted | TimeoutError):
                raise self._unavailable(name, why)
            raise StreamNotArchived(str(self._logged_finding(name, why)), archive=name)
        if archive.failure is not None and archive.failure.stream == stream:
            archive.failure = None
        if archive.failure is None and self._logged.pop(name, ""):
            _log.info("the archive %r can be written again", name)

    async def erase(self, name: str, erased: Callable[[], Awaitable[Sequence[ErasedStreams]]]) -> Why | None:
        """Remove the erased streams from an archive, or return why that is not possible now."""
        archive = self._archives[name]
        path = archive.directory.path
        if why := why_unwritable(await archive.checks.run(partial(mounted_device, path), CHECK_S), path):
            return why
        stores = await erased()
        if archive.writing:  # one of these writes may have read a stream just before its erasure
            await asyncio.wait([*archive.writing])
        if why := why_unwritable(
            await archive.writes.run(partial(archive.directory.erase, stores), WRITE_S), path
        ):
            return why
        if failure := archive.failure:
            store, stream_id = failure.stream
            if any(each.store == store and stream_id in each.stream_ids for each in stores):
                archive.failure = None  # no later write of that stream could clear it
        return None

    def _unavailable(self, name: str, why: Why) -> ArchiveUnavailable:
        return ArchiveUnavailable(str(self._logged_finding(name, why)), archive=name)

    def _logged_finding(self, name: str, why: Why) -> Finding:
        what = f"The archive {name!r} cannot be written, so its events are not removed: {why.reason}"
        finding = Finding("archive", "warning", what, why.remedy, name)
        if what != self._logged.get(name):
            self._logged[name] = what
            _log.warning("%s", finding)
        return finding

    async def problem(self, name: str, *, names: bool = False) -> Finding | None:
        why = await self._obstacle(name)
        archive = self._archives.get(name)
        failure = archive.failure if archive and why is None else None
        which = ""
        if failure and self._loop.time() - failure.at_s <= FAILURE_REPORTED_S:
            why = failure.why
            store, stream_id = failure.stream
            which = f", most recently for the stream {stream_id!r} of store {store!r}" if names else ""
        if why is None or archive is None:
            return why and self._logged_finding(name, why)
        # One lost disk should be one problem, however many directories are on it, so look for a shared cause. If that
        # search fails or hangs, `cause` is an exception, and the finding keeps its own cause.
        cause = await archive.checks.run(partial(self._cause, archive.directory.path), CHECK_S)
        found = self._logged_finding(name, why)
        found = replace(found, what=found.what + which)
        if cause == "backup-failed":  # the next backup, which would say so, may be hours away
            found = replace(found, what=f"{found.what}, and backups need the same disk")
        return found.due_to(cause if isinstance(cause, str) else found.cause)

    def _cause(self, path: Path) -> str:
        """Name the first directory that has failed together with `path`, which may be that path itself. This blocks."""
        return next(cause for cause, other in self._by_cause.items() if _fail_together(path, other))

    async def findings(self, *, names: bool) -> list[Finding]:
        """Check every archive that is configured or that a policy names."""
        archives = sorted({*self._archives, *self._needed()})
        found = await asyncio.gather(*(self.problem(each, names=names) for each in archives))
        return [each for each in found if each is not None]

    async def close(self) -> None:
        """Let the threads exit. Do not wait for them, because I/O on a network share may hang forever."""
        for archive in self._archives.values():
            for thread in (archive.checks, archive.writes):
                thread.worker.submit(thread.worker.close)


def _how_to_add(name: str) -> str:
    return fitting(
        f"start it with --archive {name}=DIR, or add that to `archives` in its configuration",
        card="approve a USB disk with `shoal device disk`, which adds the archive 'usb'",
        service=f"add {name}=DIR to SHOAL_ARCHIVES in /etc/shoal/shoald.env, and run `sudo shoal service install`",
    )


def how_to_remove(name: str) -> str:
    """Say how to take an archive out of the node's settings."""
    return fitting(
        f"start the node without the archive {name!r}",
        card="run `shoal device disk --forget`",
        service=f"take {name} out of SHOAL_ARCHIVES in /etc/shoal/shoald.env, and run `sudo shoal service install`",
    )


def _fail_together(path: Path, other: Path) -> bool:
    """Return whether two directories are the same, or share a disk that is gone, full or read-only."""
    path = path.resolve()
    other = other.resolve()
    if os.path.exists(path) and os.path.exists(other):  # noqa: PTH110 - Path.exists raises on a broken disk
        is_unwritable = is_read_only(path) or not shutil.disk_usage(path).free
        return path == other or (is_unwritable and path.stat().st_dev == other.stat().st_dev)
    # A missing directory has no device to compare. Assume one lost disk if the paths' common ancestor looks like a
    # mount point without its disk: empty, gone or broken. That ancestor must be one of the paths, or the parent of one.
    # A higher one proves nothing: when two different sticks are pulled, a desktop leaves /media/NAME empty too.
    if (common := Path(os.path.commonpath((path, other)))) not in {path, other, path.parent, other.parent}:
        return False
    try:
        return not any(common.iterdir())
    except OSError as error:
        # A lack of permission says nothing about the disk.
        return path == other or not isinstance(error, PermissionError)


def why_unwritable(outcome: object, path: Path, setting: str = "archives") -> Why | None:
    """Describe why an archive job failed, and what to do. The text omits stream names, as any client may see it."""
    sandbox = fitting("", service=". If the service lacks access, run `sudo shoal service install` again")
    match outcome:
        case NotMounted():
            why = f"has no file {MARKER}, so its disk is probably not mounted"
            remedy = f"Mount the disk. If it is mounted and new, mark it once with `touch {path / MARKER}`"
        case TimeoutError():
            why = "does not respond"
            remedy = "Check the disk or the share's server"
        case FileNotFoundError():
            why = "is missing"
            remedy = f"Mount its disk, or correct `{setting}` in the node's configuration{sandbox}"
        case OSError(errno=number) if number in NO_SPACE:
            why = "is full"
            remedy = "Free some space, or mount another disk there"
        case OSError(errno=errno.EROFS):
            why = "is on a read-only file system"
            remedy = f"A disk turns read-only after errors: unmount it, and run fsck or replace it{sandbox}"
        case OSError():
            why = f"failed ({reason_of(outcome)})"
            remedy = "Check the disk, and that the node's user may write there"
            if outcome.errno == errno.EACCES:
                remedy += sandbox
        case InvalidRequest():
            why = "cannot hold an event of this size"
            remedy = "Use `shoal backup`, and a policy without an archive"
        case ShoalError():
            why = "returned other data than was written"
            remedy = "Replace the disk"
        case BaseException():
            raise outcome
        case _:
            return None
    if isinstance(outcome, OSError):  # a card mounts, marks and repairs its disk by itself
        step = (
            "Free some space on the USB disk" if outcome.errno in NO_SPACE else "Plug the USB disk in again"
        )
        remedy = fitting(remedy, card=f"{step}, or approve another with `shoal device disk`")
    return Why(f"{path} {why}", remedy)
