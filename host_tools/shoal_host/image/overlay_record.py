"""Records which files `--overlay` adds to an image, and finds those that another image lacks.

A record holds paths inside the image and no contents. It stays small because it keeps only the `RECORDED_FILES` paths
with the lowest hashes. Two large overlays therefore record the same sample of the paths that they share.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from shoal.firmware.release import OverlayFile
from shoal_host.image.system_files import files_in, is_hidden

RECORDED_FILES: Final = 32
_NAME_BYTES: Final = 60
_SHOWN_NAMES: Final = 3


def record_overlay(directory: Path) -> tuple[OverlayFile, ...]:
    """Return the record of the overlay in `directory`. Raises OSError."""
    paths = (b"/" + os.fsencode(name) for name in _names_in(directory) if not is_hidden(name))
    files = sorted((hashlib.sha256(path).hexdigest()[:8], _shortened(path)) for path in paths)
    return tuple(OverlayFile(*file) for file in files[:RECORDED_FILES])


def hidden_file_warnings(directory: Path) -> list[str]:
    """Return a warning if a board would not see some files of the overlay in `directory`. Raises OSError."""
    hidden = [name for name in _names_in(directory) if is_hidden(name)]
    if not hidden:
        return []
    mounts = ", ".join(sorted({f"/{name.parts[0]}" for name in hidden}))
    return [
        (
            f"a board will not see these files of --overlay, because it mounts other file systems on {mounts}: "
            f"{_some_of(f'/{name}' for name in hidden)}. Move them to a directory such as /etc or /opt"
        )
    ]


def _names_in(directory: Path) -> list[Path]:
    return [path.relative_to(directory) for path in files_in(directory)]


def _some_of(names: Iterable[str]) -> str:
    ordered = sorted(names)
    return ", ".join(ordered[:_SHOWN_NAMES]) + (" and more" if len(ordered) > _SHOWN_NAMES else "")


def _shortened(path: bytes) -> str:
    return (path if len(path) <= _NAME_BYTES else b"..." + path[-_NAME_BYTES:]).decode(errors="ignore")


def hashes_of(record: Iterable[OverlayFile]) -> tuple[str, ...]:
    """Return the part of a record that a bundle's manifest holds."""
    return tuple(file.path_hash for file in record)


def dropped_files(record: Iterable[OverlayFile], hashes: Collection[str]) -> str:
    """Name the files of `record` that an image with these `hashes` certainly lacks, or return "" if there are none."""
    # A full record says nothing about the paths whose hashes come after its last one.
    is_full = len(hashes) >= RECORDED_FILES
    return _some_of(
        file.name
        for file in record
        if file.path_hash not in hashes and not (is_full and file.path_hash > max(hashes))
    )
