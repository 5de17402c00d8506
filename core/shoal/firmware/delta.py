"""Rebuilds a signed firmware bundle by applying a delta to the boot and root images that are running.

A delta holds a header, the bundle's signature followed by its length, and one zstd patch for each segment of the
bundle's payload. Each patch reads only a fixed-size part of the running images, so memory use does not grow with their
size.
"""

from __future__ import annotations

import ctypes
import hashlib
import os
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final, NamedTuple

from shoal.firmware.bundle import LENGTH_BYTES, SIGNATURE_BYTES, hash_tree
from shoal.firmware.layout import MIB

MAGIC: Final = b"shoal delta 1\n"
HEADER: Final = struct.Struct(">32s32sIIIII")
PATCH: Final = struct.Struct(">II")
"""The header of each patch: where in the running firmware's images its source starts, and the patch's length."""
SEGMENT_BYTES: Final = 8 * MIB
WINDOW_BYTES: Final = 16 * MIB

_BUNDLE_BYTES: Final = 1024 * MIB
_MFD_CLOEXEC: Final = 1
_MISMATCH: Final = "it was made for another build than the one that is running, or it is damaged"


class Header(NamedTuple):
    """The header of a delta update file.

    It describes the firmware bundle that the delta produces, and gives the sizes of the boot and root images that it
    applies to.
    """

    sha256: bytes
    salt: bytes
    payload_bytes: int
    tree_bytes: int
    end_bytes: int
    """The size of the bundle's end: the signature, and the length that follows it."""
    boot_bytes: int
    root_bytes: int

    @property
    def bundle_bytes(self) -> int:
        """The size of the bundle."""
        return self.payload_bytes + self.tree_bytes + self.end_bytes


def delta_target(path: Path) -> tuple[str, int]:
    """The SHA-256 and the size of the bundle that a delta produces. Raises ValueError, OSError."""
    with path.open("rb") as file:
        header = _read_header(file)
    return header.sha256.hex(), header.bundle_bytes


def apply_delta(delta: Path, boot: Path, root: Path, output: Path) -> None:
    """Rebuild the bundle at `output` from `delta` and the running slot's partitions. Raises ValueError, OSError.

    Writes at most the size declared in the delta's header, and creates `output` only if the declared SHA-256 matches.
    """
    with delta.open("rb") as source, TemporaryDirectory(dir=output.parent) as temporary:
        header = _read_header(source)
        unfinished = Path(temporary, "bundle")
        end = _read(source, header.end_bytes)
        with unfinished.open("w+b") as bundle:
            for done in range(0, header.payload_bytes, SEGMENT_BYTES):
                offset, length = PATCH.unpack(_read(source, PATCH.size))
                if length > SEGMENT_BYTES + MIB:
                    raise ValueError("it is damaged: a patch is too long")
                size = min(SEGMENT_BYTES, header.payload_bytes - done)
                _apply_patch(_chunks(source, length), _window(header, boot, root, offset), size, bundle)
            bundle.seek(0)
            tree, _ = hash_tree(bundle, header.payload_bytes, header.salt)
            if len(tree) != header.tree_bytes or source.read(1):
                raise ValueError("it is damaged: its size does not match its header")
            bundle.write(tree + end)
            bundle.seek(0)
            if hashlib.file_digest(bundle, "sha256").digest() != header.sha256:
                raise ValueError(_MISMATCH)
        unfinished.replace(output)


def _read_header(file: BinaryIO) -> Header:
    if file.read(len(MAGIC)) != MAGIC:
        raise ValueError("it is not a delta in a format that this version knows")
    header = Header(*HEADER.unpack(_read(file, HEADER.size)))
    too_large = header.bundle_bytes > _BUNDLE_BYTES or header.end_bytes > SIGNATURE_BYTES + LENGTH_BYTES
    if too_large or header.payload_bytes == 0:
        raise ValueError("it is damaged: its header contains impossible sizes")
    return header


def _window(header: Header, boot: Path, root: Path, offset: int) -> Iterator[bytes]:
    """Yield up to `WINDOW_BYTES` from `offset` on, as if the boot image and the root image were one file."""
    for path, size, start in (
        (boot, header.boot_bytes, offset),
        (root, header.root_bytes, offset - header.boot_bytes),
    ):
        with path.open("rb") as file:
            if file.seek(0, os.SEEK_END) < size:
                raise ValueError(_MISMATCH)
            first = file.seek(min(max(0, start), size))
            yield from _chunks(file, min(size, start + WINDOW_BYTES) - first)


def _apply_patch(patch: Iterator[bytes], window: Iterator[bytes], size: int, output: BinaryIO) -> None:
    # zstd needs regular files. Creating them in memory avoids wear on the card.
    with _memory_file() as patch_file, _memory_file() as window_file:
        for file, chunks in ((patch_file, patch), (window_file, window)):
            file.writelines(chunks)
            file.flush()
            os.lseek(file.fileno(), 0, os.SEEK_SET)
        command = (
            "zstd",
            "-dcq",
            f"--memory={WINDOW_BYTES}",
            f"--patch-from=/proc/self/fd/{window_file.fileno()}",
        )
        with subprocess.Popen(  # noqa: S603 - no argument comes from the delta
            command, stdin=patch_file, stdout=subprocess.PIPE, pass_fds=(window_file.fileno(),)
        ) as zstd:
            segment = zstd.stdout.read(size + 1) if zstd.stdout else b""
    if zstd.returncode != 0 or len(segment) != size:
        raise ValueError(_MISMATCH)
    output.write(segment)


def _memory_file() -> BinaryIO:
    # Portable builds of Python lack `os.memfd_create`.
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"delta", _MFD_CLOEXEC)  # noqa: TID251 - only cards call this
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return os.fdopen(descriptor, "w+b")


def _chunks(file: BinaryIO, size: int) -> Iterator[bytes]:
    return (_read(file, min(MIB, size - done)) for done in range(0, size, MIB))


def _read(file: BinaryIO, size: int) -> bytes:
    content = file.read(size)
    if len(content) != size:
        raise ValueError("it is incomplete")
    return content
