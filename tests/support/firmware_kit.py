"""A small card in memory whose power can be cut, and the directories of a board."""

from __future__ import annotations

from pathlib import Path

from shoal.firmware.layout import SECTOR
from shoal.firmware.release import Release
from shoal_device.paths import BoardPaths
from shoal_host.image.sources import card_layout

LAYOUT = card_layout()
RELEASE = Release("qemu-virt-arm64", "1", 1_800_000_000, "u-boot", 2)


class PowerCut(BaseException):
    """Nothing may handle it: the board is off."""


class MemoryCard:
    """A card that keeps only what was written. After `writes_left` writes, the next is left half done."""

    def __init__(self) -> None:
        self.sectors: dict[int, bytes] = {}
        self.writes_left: int | None = None

    def read(self, offset: int, size: int) -> bytes:
        return b"".join(self.sectors.get(at, bytes(SECTOR)) for at in range(offset, offset + size, SECTOR))[
            :size
        ]

    def write(self, offset: int, content: bytes) -> None:
        cut = self.writes_left == 0
        self.writes_left = self.writes_left - 1 if self.writes_left else None
        if cut:
            content = content[:SECTOR].ljust(len(content), b"\xa5")
        for at in range(0, len(content), SECTOR):
            self.sectors[offset + at] = content[at : at + SECTOR].ljust(SECTOR, b"\0")
        if cut:
            raise PowerCut


def board_paths(root: Path) -> BoardPaths:
    """The directories that a board has after it was prepared."""
    paths = BoardPaths(root)
    for directory in (paths.run, paths.system, paths.store, paths.keys, paths.apps, paths.app_data):
        directory.mkdir(parents=True, exist_ok=True)
    return paths
