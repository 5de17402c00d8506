"""Tells from its content what kind of file a user has named, even if the file is damaged."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import Final

from shoal.accel import archive
from shoal.storage.transfer.backup_file import begins_like_backup
from shoal.store.transfer.export_file import COMPRESSION_MAGIC, SUFFIXES

BACKUP: Final = "a backup"
EVENTS: Final = "an export or an archive file"

_START_BYTES: Final = 256 * 1024
_HEADER: Final = b'{"shoal":"header"'
_LINE_END: Final = re.compile(rb',"check":"[0-9a-f]{8}"}\r?\n')
"""The checksum at the end of a line in an export."""
_CHUNK: Final = re.compile(rb"SRSC[\0-\x10]\0\0\0")
"""The start of one of a backup's first chunks: its magic bytes, and a chunk number from 0 to 16."""
_PACKED: Final = "unpack it, and check the files in it"
_OTHERS: Final = {
    rb"\Z": "empty: if it should be a backup or an export, copy or make it again",
    rb"SQLite format 3\0": "an SQLite database: check a node's databases with --data-dir",
    rb"PAR1": "a Parquet file, which has no checksums: check its signature with --key",
    rb"\x1f\x8b": f"a gzip file: {_PACKED}",
    rb"\xfd7zXZ": f"an xz file: {_PACKED}",
    rb"PK\x03\x04": f"a zip file: {_PACKED}",
    rb"(?s).{257}ustar": f"a tar file: {_PACKED}",
}
_UNKNOWN: Final = "neither a backup nor a .jsonl export or archive file: check a signed table with --key"


def kind_of(path: Path) -> str:
    """Return BACKUP, EVENTS, or a phrase that says what else the file is and what to do. Raises OSError."""
    if not path.is_file():
        return EVENTS  # A pipe can be read only once, which is enough for an export but not for a backup.
    with path.open("rb") as file:
        start = file.read(_START_BYTES)
    if begins_like_backup(start):
        return BACKUP
    if other := next((kind for magic, kind in _OTHERS.items() if re.match(magic, start)), None):
        return other
    if compression := COMPRESSION_MAGIC.get(start[:4]):
        return _kind_of_compressed(path, compression)
    if _CHUNK.search(start):  # The first sectors are lost.
        return BACKUP
    # The file's suffix may name a compression whose magic bytes are nearly there. It is then a damaged export.
    named = next((each for suffix, each in SUFFIXES.items() if path.name.lower().endswith(suffix)), None)
    damaged_magic = any(
        each == named and _resembles(start, magic) for magic, each in COMPRESSION_MAGIC.items()
    )
    return EVENTS if damaged_magic or _has_events(start) else _UNKNOWN


def _kind_of_compressed(path: Path, compression: str) -> str:
    with path.open("rb") as file:
        pieces = archive.decompress_stream(iter(partial(file.read, _START_BYTES), b""), compression)
        try:
            if not _has_events(next(pieces, b"")):
                # Damage can garble the text beyond recognition, and shows only in the checksum of the frame.
                for _ in pieces if path.name.lower().endswith(tuple(SUFFIXES)) else ():
                    pass
                return f"compressed with {compression}, and is no export: {_PACKED}"
        except (archive.DecompressionError, archive.MissingLibrary):
            return EVENTS  # The reader of exports meets the same error, and explains it.
    return EVENTS


def _has_events(start: bytes) -> bool:
    return _resembles(start, _HEADER) or _LINE_END.search(start) is not None


def _resembles(start: bytes, magic: bytes) -> bool:
    """Whether `start` begins with `magic`, apart from one wrong byte, or is a part of it."""
    wrong = sum(one != other for one, other in zip(start, magic, strict=False))
    # The comparison counts as 1 or 0: a `start` that is shorter than `magic` may have no wrong byte.
    return bool(start) and wrong <= (len(start) >= len(magic))
