"""Opens a device or an image file for writing, unless that would be dangerous."""

from __future__ import annotations

import errno
import io
import mmap
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from shoal.base.portable.files import DIRECT, device_of, drop_cached, open_file, sync_all
from shoal.base.portable.locks import lock_content
from shoal.base.portable.machine import IS_LINUX
from shoal_host.cards.disks import Disk, backing_files, find_disk
from shoal_host.cards.sudo import give_to_caller
from shoal_host.terminal.atomic_file import make_private
from shoal_host.terminal.exits import USAGE, Failure


class OpenTarget:
    """Implements `Target` on a file descriptor. Buffers come from mmap, because O_DIRECT needs aligned memory."""

    def __init__(self, descriptor: int) -> None:
        self._file = io.FileIO(descriptor, "r+", closefd=False)

    def size(self) -> int:
        return self._file.seek(0, os.SEEK_END)

    def read(self, offset: int, size: int) -> bytes:
        self._file.seek(offset)
        with mmap.mmap(-1, size) as buffer:
            return buffer[: self._file.readinto(buffer)]

    def write(self, offset: int, content: bytes) -> None:
        self._file.seek(offset)
        with mmap.mmap(-1, len(content)) as buffer:
            buffer.write(content)
            if self._file.write(buffer) != len(content):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def sync(self) -> None:
        sync_all(self._file.fileno())
        # Image files are opened without O_DIRECT, so drop their cached pages to make the next read reach the disk.
        drop_cached(self._file.fileno())


def require_linux(root: Path) -> None:
    """Raise Failure on a system without Linux's /sys, because nothing else tells shoal whether a disk is in use."""
    if not (IS_LINUX and (root / "sys/block").is_dir()):
        raise Failure(
            "shoal can write disks only on Linux: name an image file such as card.img instead, and write that file "
            "to the card with Raspberry Pi Imager",
            USAGE,
        )


def examine(path: Path, root: Path = Path("/")) -> Disk | None:
    """Return the disk at `path`, or None for an image file. Raises OSError, or Failure if writing is unsafe."""
    if path.is_block_device():
        require_linux(root)
        disk = find_disk(root, device_of(path))
        if disk.refusal is not None:
            raise Failure(f"{path} {disk.refusal}", USAGE)
        return disk
    real = path.resolve()
    among_devices = real.is_relative_to(root / "dev") and not real.is_relative_to(root / "dev/shm")
    # A mistyped device must not become a new image file. On Windows, the paths of devices begin with `\\.\`.
    if among_devices or str(path).startswith("\\\\.\\") or (path.exists() and not path.is_file()):
        require_linux(root)
        raise Failure(f"there is no disk at {path}: `shoal flash` lists what can be written", USAGE)
    if str(real) in backing_files(root):
        raise Failure(f"{path} is used by a loop device: detach the loop device with `losetup -d`", USAGE)
    return None


@contextmanager
def open_target(path: Path, disk: Disk | None, *, new_size: int | None = None) -> Iterator[OpenTarget]:
    """Open the card or image file at `path` exclusively, after checking that it is still the same `disk`.

    With `new_size`, an image file is created or emptied, and given that size. Raises Failure, OSError.
    """
    if examine(path) != disk:
        raise Failure(f"{path} is no longer the same disk, and was not written: run the command again", USAGE)
    is_new = not path.exists()
    # On a block device, O_EXCL makes Linux refuse a disk that is in use, such as a mounted one.
    descriptor = _open(path, os.O_EXCL | DIRECT if disk else os.O_CREAT if new_size else 0)
    try:
        if disk is None:
            _lock(path, descriptor)
            make_private(path, 0o600)
            if is_new:
                give_to_caller(path)
            if new_size is not None:
                os.ftruncate(descriptor, 0)
                os.ftruncate(descriptor, new_size)
        yield OpenTarget(descriptor)
    finally:
        os.close(descriptor)


def _open(path: Path, flags: int) -> int:
    try:
        return open_file(path, os.O_RDWR | flags, 0o600)
    except PermissionError as error:
        raise Failure(
            f"you may not write to {path}: begin the command with `sudo {sys.argv[0]}`", USAGE
        ) from error
    except OSError as error:
        if error.errno == errno.EBUSY:
            raise _busy(path) from error
        raise


def _lock(path: Path, descriptor: int) -> None:
    """Lock an image file. Fails if QEMU is running a board from that file, because QEMU takes the same lock."""
    try:
        lock_content(descriptor)
    except BlockingIOError as error:
        raise _busy(path) from error


def _busy(path: Path) -> Failure:
    return Failure(f"{path} is in use: unmount it, or end the program that has it open", USAGE)
