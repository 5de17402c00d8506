"""The locations of a card's blocks and partitions, as defined in `nerves-like-image/layout.toml`."""

from __future__ import annotations

from itertools import pairwise
from typing import Final, Literal

import msgspec

SECTOR: Final = 512
MIB: Final = 2**20
ERASE_BLOCK: Final = 4 * MIB
EXTENDED_PARTITION: Final = 4

Slot = Literal["A", "B"]
SLOTS: Final[tuple[Slot, Slot]] = ("A", "B")


class Block(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A small area outside the partitions. `offset` and `size` are in bytes."""

    start_mib: int
    size_kib: int
    holds: str

    @property
    def offset(self) -> int:
        return self.start_mib * MIB

    @property
    def size(self) -> int:
        return self.size_kib * 1024


class Partition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An MBR partition. `offset` and `size` are in bytes."""

    number: int
    start_mib: int
    size_mib: int
    filesystem: Literal["vfat", "squashfs", "ext4"]
    holds: str

    @property
    def offset(self) -> int:
        return self.start_mib * MIB

    @property
    def size(self) -> int:
        return self.size_mib * MIB

    @property
    def device(self) -> str:
        """The partition's device path on a board. The path always refers to the card that the board booted from."""
        return f"/dev/rootdisk{self.number}"


class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An SD card's raw areas (`blocks`) and partitions, by name and in on-disk order."""

    blocks: dict[str, Block]
    partitions: dict[str, Partition]

    def __post_init__(self) -> None:
        for (earlier, before), (name, area) in pairwise(self.areas.items()):
            # A logical partition needs a free erase block before it, which holds its entry of the partition table.
            logical = isinstance(area, Partition) and area.number > EXTENDED_PARTITION
            if area.offset - (ERASE_BLOCK if logical else 0) < before.offset + before.size:
                raise ValueError(f"{name} overlaps {earlier}")
        for name, area in self.areas.items():
            if area.offset <= 0 or area.offset % ERASE_BLOCK:
                raise ValueError(f"{name} must start at a multiple of {ERASE_BLOCK // MIB} MiB")

    @property
    def areas(self) -> dict[str, Block | Partition]:
        """All blocks and partitions."""
        return {**self.blocks, **self.partitions}

    @property
    def data(self) -> Partition:
        """The last partition, and the only one that is mounted for writing."""
        return self.partitions["data"]

    @property
    def size(self) -> int:
        """The size of an image in bytes, which is also the size of the smallest card."""
        return self.data.offset + self.data.size

    def boot(self, slot: Slot) -> Partition:
        """The partition with the kernel of a slot."""
        return self.partitions[f"boot-{slot.lower()}"]

    def root(self, slot: Slot) -> Partition:
        """The partition with the root file system of a slot."""
        return self.partitions[f"root-{slot.lower()}"]


def parse_layout(toml: bytes) -> Layout:
    """Parse `layout.toml`. Raises ValueError if it is invalid."""
    return msgspec.toml.decode(toml, type=Layout)
