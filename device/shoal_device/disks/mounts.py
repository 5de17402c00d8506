"""Mounts USB disks with Linux's system calls."""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import subprocess
from pathlib import Path
from typing import Final

from shoal.firmware.device import FileSystem
from shoal_device.paths import STORE_USER

# These are the MS_ flags of mount(2). `_NO_LINKS` is MS_NOSYMFOLLOW, with which no symbolic link is followed.
_READ_ONLY = 1
_NO_SUID = 2
_NO_DEVICES = 4
_NO_EXEC = 8
_NO_LINKS = 256
_NO_ATIME = 1024
_BIND = 4096
_ONLY_DATA: Final = _NO_SUID | _NO_DEVICES | _NO_EXEC | _NO_LINKS | _NO_ATIME
# This is MNT_DETACH of umount2(2), which unmounts even while files are open.
_DETACH: Final = 2
_log = logging.getLogger(__name__)


class LinuxMounts:
    """Implements `approved.Mounts`."""

    def mount(self, device: Path, file_system: FileSystem, target: Path, *, writable: bool) -> None:
        # FAT and exFAT store no owners, so these options give all files to the store's user.
        options = f"uid={STORE_USER},gid={STORE_USER},umask=077"
        if file_system == "ext4":
            # Without noload, even a read-only mount replays the journal, and so writes to the disk.
            options = "errors=remount-ro" if writable else "errors=remount-ro,noload"
        elif writable:
            _repair(device, file_system)
        flags = ctypes.c_ulong(_ONLY_DATA | (0 if writable else _READ_ONLY))
        target.mkdir(exist_ok=True)
        _call("mount", bytes(device), bytes(target), file_system.encode(), flags, options.encode())

    def bind(self, directory: Path, target: Path) -> None:
        target.mkdir(exist_ok=True)
        _call("mount", bytes(directory), bytes(target), None, ctypes.c_ulong(_BIND), None)

    def unmount(self, target: Path) -> None:
        try:
            _call("umount2", bytes(target), _DETACH)
        except OSError as error:
            # These two errors mean that nothing is mounted there, or that the directory does not exist.
            if error.errno not in {errno.EINVAL, errno.ENOENT}:
                raise


def _repair(device: Path, file_system: FileSystem) -> None:
    """Mend a FAT or exFAT that was not unmounted. Having no journal, it may count a file's blocks as free."""
    with device.open("rb") as volume:
        boot = volume.read(512).ljust(512, b"\0")
    # The boot sector has a dirty bit, which a clean unmount clears. It is in byte 106 for exFAT, in byte 65 for FAT32,
    # and in byte 37 for older FATs. FAT32 has its name at byte 82.
    if file_system == "exfat":
        program = "/usr/sbin/fsck.exfat"
        is_dirty = boot[106] & 2
    else:
        program = "/sbin/fsck.fat"
        is_dirty = boot[65 if boot.startswith(b"FAT32", 82) else 37] & 1
    if is_dirty:
        # A disk that could not be mended may still work. If it does not, the node reports its failed backups.
        done = subprocess.run([program, "-p", device], capture_output=True, check=False)  # noqa: S603 - fixed programs
        _log.warning("checked the USB disk: %r", (done.stdout + done.stderr)[-500:].decode(errors="replace"))


def _call(function: str, *arguments: object) -> None:
    if ctypes.CDLL(None, use_errno=True)[function](*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
