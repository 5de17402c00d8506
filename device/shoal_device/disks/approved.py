"""Keeps the approved USB disk mounted, and leaves all other disks alone.

A disk is the approved one if it has the approved id, which includes its serial number, and holds the random key that
the approval wrote. A disk with another id is never mounted, and one without the key only for reading.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol

import msgspec

from shoal.errors import InvalidRequest, NotFound, TooBusy
from shoal.firmware.device import FileSystem, UsbDisks
from shoal.system.durable import sync_directory, write_durably
from shoal.system.ownership import if_supported
from shoal_device.disks.volumes import Volume, attached, describe
from shoal_device.paths import STORE_USER, BoardPaths
from shoal_device.salvage.records import read_record

RETRY_S: Final = 30.0
_BUSY_S: Final = 20.0
_FOLDER: Final = "shoal"
_KEY_FILE: Final = "shoal-key"
_STOPPED: Final = "so the board makes no backups"
_REPAIR: Final = "Check its file system on a computer, or approve another disk with `shoal device disk`"


class Mounts(Protocol):
    """Mounts file systems. Every call blocks, and may raise OSError."""

    def mount(self, device: Path, file_system: FileSystem, target: Path, *, writable: bool) -> None:
        """Mount a device, so that no link on it is followed. Unless it is `writable`, no byte of it changes."""

    def bind(self, directory: Path, target: Path) -> None:
        """Show `directory` at `target`, even after its file system has been unmounted elsewhere."""

    def unmount(self, target: Path) -> None:
        """Remove what is mounted at `target`, if anything, even while files are open."""


class _Approval(msgspec.Struct, frozen=True):
    id: str
    key: str


class ApprovedDisk:
    """The board's disk. All methods block, are thread-safe, and may raise ShoalError or OSError."""

    def __init__(self, paths: BoardPaths, mounts: Mounts) -> None:
        self._paths = paths
        self._mounts = mounts
        self._lock = threading.Lock()
        self._mounted: Volume | None = None
        # The volumes that were attached at the last attempt to mount. While they stay the same, the next attempt waits
        # until the time `_retry_s`.
        self._tried: list[Volume] | None = None
        self._retry_s = 0.0
        self.problem: str | None = None
        """Why the approved disk is not in use, and what to do. Reading this never waits for a disk."""

    def status(self) -> UsbDisks:
        """List the disks that are plugged in."""
        with self._locked():
            approval = self._approval()
            disks = tuple(map(describe, attached(self._paths)))
            # The approved id is reported as "" if its record is damaged, and as None if no disk is approved.
            unreadable = "" if self._paths.disk_approval.exists() else None
            return UsbDisks(disks, unreadable if approval is None else approval.id, self.problem)

    def approve(self, disk_id: str) -> None:
        """Use this disk from now on, instead of any other. Its files are kept."""
        with self._locked():
            found = self._with_id(disk_id, attached(self._paths))
            if not found:
                raise NotFound(f"the board has no disk {disk_id!r}: `shoal device disk` lists the disks")
            if len(found) > 1:
                raise InvalidRequest("several disks have this id: unplug all but yours", pointer="id")
            approval = _Approval(disk_id, secrets.token_hex(32))
            # A disk that is still mounted would keep the key in its journal, where a read-only mount does not look.
            self._release()
            try:
                with self._opened(found[0], writable=True) as top:
                    self._prepare(top)
                    write_durably(top / _KEY_FILE, approval.key.encode())
                self._give_to_node(found[0], approval)
            except OSError as error:
                raise InvalidRequest(f"the disk cannot be written ({error.strerror}). {_REPAIR}") from error
            try:
                write_durably(self._paths.disk_approval, msgspec.json.encode(approval))
            except OSError:
                self._release()
                raise
            self.problem = None

    def forget(self) -> None:
        """Stop using the approved disk. Its files are kept."""
        with self._locked():
            if not self._paths.disk_approval.exists():
                return
            self._paths.disk_approval.unlink()
            sync_directory(self._paths.system)
            self._release()
            self.problem = None

    def update(self, now_s: float) -> None:
        """Follow the disk as it comes and goes."""
        with self._locked():
            if not self._paths.disk_approval.exists():
                return
            volumes = attached(self._paths)
            if self._mounted in volumes and os.access(self._paths.disk_backups, os.W_OK):
                return
            if volumes != self._tried or now_s >= self._retry_s:
                self._release()
                self._tried = volumes
                self._retry_s = now_s + RETRY_S
                self.problem = self._mount_one_of(volumes)

    def _mount_one_of(self, volumes: list[Volume]) -> str | None:
        """Mount the approved disk, or return the problem."""
        again = "approve it again with `shoal device disk`"
        if (approval := self._approval()) is None:
            return (
                f"The record of the approved USB disk is damaged, {_STOPPED}. Plug the disk in, and {again}."
            )
        problem = (
            f"The approved USB disk is missing, {_STOPPED}. "
            "Plug it in and check its power, or approve another disk with `shoal device disk`."
        )
        for volume in self._with_id(approval.id, volumes):
            try:
                with self._opened(volume, writable=False) as top:
                    is_approved = _has_key(top, approval)
                if is_approved and self._give_to_node(volume, approval):
                    return None
                problem = f"The USB disk lacks this board's key, {_STOPPED}. If the disk is yours, {again}."
            except OSError as error:
                problem = f"The USB disk cannot be used ({error.strerror}), {_STOPPED}. {_REPAIR}."
        return problem

    def _give_to_node(self, volume: Volume, approval: _Approval) -> bool:
        """Mount the disk's folder `shoal` for the node. Return False if the disk lacks the key."""
        with self._opened(volume, writable=True) as top:
            if not _has_key(top, approval):  # another disk has taken the device's name meanwhile
                return False
            self._prepare(top)
            # The node gets only its folder: the top of the disk has the key, and may be closed to the node's user.
            self._mounts.bind(top / _FOLDER, self._paths.disk)
        self._mounted = volume
        return True

    def _prepare(self, top: Path) -> None:
        """Create the folders for backups and archives, with the marker that tells them from an empty mount point."""
        # Imported late, because the agent runs all the time and rarely needs the storage code.
        from shoal.storage.disk.marked import MARKER

        marked = [top / _FOLDER / each.name for each in (self._paths.disk_backups, self._paths.disk_archive)]
        for directory in (top / _FOLDER, *marked):
            directory.mkdir(0o700, exist_ok=True)
            with if_supported():
                os.chown(directory, STORE_USER, STORE_USER)
            sync_directory(directory.parent)
        for directory in marked:
            if not (directory / MARKER).exists():
                write_durably(directory / MARKER, b"")

    @contextmanager
    def _opened(self, volume: Volume, *, writable: bool) -> Iterator[Path]:
        """Mount a volume where only root can see it."""
        if (file_system := describe(volume).file_system) is None:
            raise InvalidRequest("the board cannot read this disk: format it as ext4, exFAT or FAT")
        top = self._paths.whole_disk
        top.parent.mkdir(0o700, exist_ok=True)
        self._mounts.mount(volume.device, file_system, top, writable=writable)
        try:
            yield top
        finally:
            self._mounts.unmount(top)

    def _release(self) -> None:
        """Unmount the disk, even if an earlier process of the agent has mounted it."""
        self._mounted = self._tried = None
        for target in (self._paths.disk, self._paths.whole_disk):
            self._mounts.unmount(target)

    @staticmethod
    def _with_id(disk_id: str, volumes: list[Volume]) -> list[Volume]:
        return [each for each in volumes if describe(each).id == disk_id]

    def _approval(self) -> _Approval | None:
        return read_record(self._paths.disk_approval, _Approval)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        # Without the limit, requests for a disk that hangs would use up the agent's threads.
        if not self._lock.acquire(timeout=_BUSY_S):
            raise TooBusy("a USB disk does not respond: try again, or unplug it")
        try:
            yield
        finally:
            self._lock.release()


def _has_key(top: Path, approval: _Approval) -> bool:
    file = top / _KEY_FILE
    key = approval.key.encode()
    return (
        file.is_file() and file.stat().st_size == len(key) and secrets.compare_digest(file.read_bytes(), key)
    )
