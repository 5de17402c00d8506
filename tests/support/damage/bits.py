"""Flips single bits in a data directory."""

from __future__ import annotations

from pathlib import Path


def flip(directory: Path, pattern: str, mark: bytes) -> None:
    """Flip the last bit of `mark` wherever the matching files have it, in place."""
    holders = [path for path in directory.glob(pattern) if mark in path.read_bytes()]
    assert holders
    for path in holders:
        path.write_bytes(path.read_bytes().replace(mark, mark[:-1] + bytes([mark[-1] ^ 1])))
