"""Reads a file that continues in `NAME.piece1`, `NAME.piece2` and so on, because FAT holds no large files."""

from __future__ import annotations

import io
import os
from bisect import bisect_right
from itertools import accumulate, count, takewhile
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


def open_joined(*paths: Path) -> BinaryIO:
    """Open all pieces of all `paths` for reading, as one file."""
    pieces = [piece for path in paths for piece in pieces_of(path)]
    return pieces[0].open("rb") if len(pieces) == 1 else io.BufferedReader(_Joined(pieces))


class _Joined(io.RawIOBase):
    def __init__(self, pieces: list[Path]) -> None:
        self._pieces = pieces
        self._starts = [0, *accumulate(each.stat().st_size for each in pieces)]
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._at = offset + (0, self._at, self._starts[-1])[whence]
        return self._at

    def readinto(self, buffer: Any) -> int:
        number = bisect_right(self._starts, self._at) - 1
        if number == len(self._pieces):
            return 0
        with self._pieces[number].open("rb") as file:
            file.seek(self._at - self._starts[number])
            read = file.readinto(buffer)
        self._at += read
        return read
