"""Reads a file that continues in `NAME.piece1`, `NAME.piece2` and so on, because FAT holds no large files."""

from __future__ import annotations

import io
import os
from itertools import count, takewhile
from pathlib import Path
from typing import Any, BinaryIO


def piece_path(path: Path, number: int) -> Path:
    """Return the path of a piece. Piece 0 is the file itself."""
    return path.with_name(f"{path.name}.piece{number}") if number else path


def pieces_of(path: Path) -> list[Path]:
    """Return the file and its further pieces, in order."""
    return [path, *takewhile(Path.exists, (piece_path(path, number) for number in count(1)))]


def joined_size(path: Path) -> int:
    """Return the size of all pieces together."""
    return sum(each.stat().st_size for each in pieces_of(path))


def open_joined(path: Path) -> BinaryIO:
    """Open all pieces for reading, as one file."""
    pieces = pieces_of(path)
    return path.open("rb") if len(pieces) == 1 else io.BufferedReader(_Joined(pieces))


class _Joined(io.RawIOBase):
    def __init__(self, pieces: list[Path]) -> None:
        self._sizes = {each: each.stat().st_size for each in pieces}
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._at = offset + (0, self._at, sum(self._sizes.values()))[whence]
        return self._at

    def readinto(self, buffer: Any) -> int:
        offset = self._at
        for path, size in self._sizes.items():
            if offset < size:
                with path.open("rb") as file:
                    file.seek(offset)
                    read = file.readinto(buffer)
                self._at += read
                return read
            offset -= size
        return 0
