"""Receives large files in chunks, so that an upload continues after a lost connection or a restart."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import threading
from pathlib import Path
from typing import Final

from shoal.errors import BodyTooLarge, DiskFull, InvalidRequest, NotFound
from shoal.firmware.device import RANGE_PATTERN, SHA256_PATTERN, Upload
from shoal.system.durable import move_durably, sync_directory

RESERVE_BYTES: Final = 32 * 2**20
"""The disk space that uploads and installed programs must leave free for events."""


def require_space(directory: Path, size: int) -> None:
    """Raise DiskFull if writing `size` more bytes would leave less than `RESERVE_BYTES` free."""
    missing = size + RESERVE_BYTES - shutil.disk_usage(directory).free
    if missing > 0:
        raise DiskFull(f"the board needs {missing // 2**20 + 1} MiB more free space for this upload")


class Uploads:
    """A directory of uploaded files, each named by its SHA-256. Only the newest `max_files` are kept.

    All methods block and are thread-safe. They raise OSError, and raise InvalidRequest for a malformed hash.
    """

    def __init__(self, directory: Path, *, max_bytes: int, max_files: int) -> None:
        self._directory = directory
        self._max_bytes = max_bytes
        self._max_files = max_files
        self._lock = threading.RLock()

    def state(self, sha256: str) -> Upload:
        """How much of a file has been received."""
        complete, partial = self._paths(sha256)
        with self._lock:
            if complete.exists():
                return Upload(complete.stat().st_size, complete=True)
            return Upload(partial.stat().st_size if partial.exists() else 0, complete=False)

    def write(self, sha256: str, content_range: str, chunk: bytes) -> Upload:
        """Store a chunk, unless it would leave a gap. Chunks may overlap. Raises BodyTooLarge, DiskFull."""
        start, total = _parse_range(content_range, len(chunk))
        if total > self._max_bytes:
            raise BodyTooLarge(f"the file has {total} bytes, but the board accepts at most {self._max_bytes}")
        _, partial = self._paths(sha256)
        with self._lock:
            before = self.state(sha256)
            if before.complete or start > before.received_bytes:
                return before
            if not partial.exists():
                self._evict_oldest()
            require_space(self._directory, total - before.received_bytes)
            with partial.open("ab") as file:
                file.truncate(start)
                file.write(chunk)
                file.flush()
                # Sync each chunk, or unsynced chunks would pile up and delay the store's syncs.
                os.fsync(file.fileno())
            if start + len(chunk) == total:
                self._finish(sha256)
            return self.state(sha256)

    def adopt(self, sha256: str, file: Path) -> None:
        """Move `file` into the upload directory as if it had been uploaded. Both must be on one file system."""
        with file.open("rb") as content:
            os.fsync(content.fileno())
        with self._lock:
            self._evict_oldest()
            file.replace(self._paths(sha256)[1])
            self._finish(sha256)

    def file(self, sha256: str) -> Path:
        """The path of a complete file. Raises NotFound."""
        if not self.state(sha256).complete:
            raise NotFound(f"the board has no complete file {sha256}: upload it first")
        return self._paths(sha256)[0]

    def remove(self, sha256: str) -> None:
        """Delete a file, whether it is complete or partial."""
        with self._lock:
            for path in self._paths(sha256):
                path.unlink(missing_ok=True)

    def _paths(self, sha256: str) -> tuple[Path, Path]:
        if not re.fullmatch(SHA256_PATTERN, sha256):
            raise InvalidRequest("write the SHA-256 as 64 lower-case hexadecimal digits", pointer="sha256")
        return self._directory / sha256, self._directory / f"{sha256}.part"

    def _evict_oldest(self) -> None:
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        sync_directory(self._directory.parent)
        newest_first = sorted(self._directory.iterdir(), key=lambda file: -file.stat().st_mtime_ns)
        for file in newest_first[self._max_files - 1 :]:
            file.unlink()

    def _finish(self, sha256: str) -> None:
        complete, partial = self._paths(sha256)
        with partial.open("rb") as file:
            found = hashlib.file_digest(file, "sha256").hexdigest()
        if found != sha256:
            partial.unlink()
            raise InvalidRequest(
                "the upload has a different SHA-256 and was discarded: send it again", pointer="sha256"
            )
        move_durably(partial, complete)


def _parse_range(header: str, size: int) -> tuple[int, int]:
    """Parse the Content-Range of a `size`-byte chunk into the chunk's offset and the file's total size."""
    if found := re.fullmatch(RANGE_PATTERN, header):
        first, last, total = map(int, found.groups())
        if first <= last < total and last - first + 1 == size:
            return first, total
    raise InvalidRequest(
        "describe the body with `Content-Range: bytes FIRST-LAST/TOTAL`", pointer="Content-Range"
    )
