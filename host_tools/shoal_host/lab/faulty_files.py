"""File operations with fault injection: the disk can be made slow, stalled, full or failing while a node runs."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from shoal.storage.disk.files import Files, RealFiles

ERRORS: Final = {"ENOSPC": errno.ENOSPC, "EIO": errno.EIO}
CALLS: Final = ("create", "allocate", "write", "sync_data", "sync_dir", "replace")
"""The calls into which a failure can be injected."""


class DiskFaults(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The faults to inject into a disk. By default there are none.

    - `sync_delay_ms`: added to every sync.
    - `stall`: each time this number changes, the next sync hangs for `stall_ms`.
    - `fails`: maps the name of a call to the error that the call raises.
    - `full`: the disk reports no free bytes and refuses new files and segments. Allocated space stays writable, as on
      ext4.
    """

    sync_delay_ms: float = 0
    stall: int = 0
    stall_ms: float = 0
    full: bool = False
    fails: dict[str, str] = {}

    def __post_init__(self) -> None:
        """Raises ValueError for a call or an error that is not known."""
        unknown = [name for name in self.fails if name not in CALLS]
        unknown += [name for name in self.fails.values() if name not in ERRORS]
        if unknown:
            raise ValueError(f"{unknown[0]!r} is not one of {', '.join((*CALLS, *ERRORS))}")


class FaultyFiles:
    """Wraps another `Files` and injects faults. Each operation calls `faults()` for the current `DiskFaults`."""

    def __init__(
        self,
        faults: Callable[[], DiskFaults],
        files: Files | None = None,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._faults = faults
        self._files = files or RealFiles()
        self._sleep = sleep
        self._stalled = 0
        """The value of `DiskFaults.stall` that caused the latest stall."""

    def create(self, path: Path) -> int:
        self._may_fail("create", grows=True)
        return self._files.create(path)

    def open(self, path: Path) -> int:
        return self._files.open(path)

    def close(self, fd: int) -> None:
        self._files.close(fd)

    def write(self, fd: int, data: bytes, offset: int) -> None:
        self._may_fail("write")
        self._files.write(fd, data, offset)

    def allocate(self, fd: int, size: int) -> None:
        self._may_fail("allocate", grows=os.fstat(fd).st_size < size)
        self._files.allocate(fd, size)

    def truncate(self, fd: int, size: int) -> None:
        self._files.truncate(fd, size)

    def sync_data(self, fd: int) -> None:
        self._be_slow()
        self._may_fail("sync_data")
        self._files.sync_data(fd)

    def sync_dir(self, path: Path) -> None:
        self._be_slow()
        self._may_fail("sync_dir")
        self._files.sync_dir(path)

    def replace(self, source: Path, target: Path) -> None:
        self._may_fail("replace")
        self._files.replace(source, target)

    def unlink(self, path: Path) -> None:
        self._files.unlink(path)

    def rmdir(self, path: Path) -> None:
        self._files.rmdir(path)

    def mkdir(self, path: Path) -> None:
        self._files.mkdir(path)

    def names(self, path: Path) -> list[str]:
        return self._files.names(path)

    def read(self, path: Path) -> bytes:
        return self._files.read(path)

    def size(self, path: Path) -> int:
        return self._files.size(path)

    def free_bytes(self, path: Path) -> int:
        return 0 if self._faults().full else self._files.free_bytes(path)

    def _be_slow(self) -> None:
        faults = self._faults()
        if faults.stall != self._stalled:
            self._stalled = faults.stall
            self._sleep(faults.stall_ms / 1000)
        if faults.sync_delay_ms:
            self._sleep(faults.sync_delay_ms / 1000)

    def _may_fail(self, call: str, *, grows: bool = False) -> None:
        faults = self._faults()
        name = "ENOSPC" if grows and faults.full else faults.fails.get(call)
        if name is not None:
            raise OSError(ERRORS[name], f"{os.strerror(ERRORS[name])} (injected)")


class FaultFile:
    """Reads `DiskFaults` from a JSON file, which is checked at each call. A missing file means no faults."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seen: tuple[int, int] | None = None
        self._faults = DiskFaults()

    def __call__(self) -> DiskFaults:
        """The faults that the file currently specifies. Raises msgspec.ValidationError if the file is invalid."""
        try:
            status = self._path.stat()
        except FileNotFoundError:
            return DiskFaults()
        seen = (status.st_ino, status.st_mtime_ns)
        if seen != self._seen:
            self._faults = msgspec.json.decode(self._path.read_bytes(), type=DiskFaults)
            self._seen = seen
        return self._faults

    def set_faults(self, faults: DiskFaults) -> None:
        """Write `faults` to the file, replacing its contents atomically."""
        partial = self._path.with_suffix(".new")
        partial.write_bytes(msgspec.json.encode(faults))
        partial.replace(self._path)
