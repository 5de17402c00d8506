"""Validates an image, and selects the sectors that must be written to a card."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final

from shoal.firmware.blocks import FIRST_BOOT, Card, CardFile
from shoal.firmware.environment import decode_environment
from shoal.firmware.layout import EXTENDED_PARTITION, MIB, SECTOR, Layout
from shoal_host.image.card_image import read_extent, read_manifest
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure

Sectors = dict[int, bytes]
"""Maps a byte offset on the card to the data to write there. The data is a whole number of sectors."""

_FIRST_SECTORS: Final = struct.Struct("<446x" + "8xI4x" * 4 + "2x")
"""Unpacks the sector of a partition table into the first sector of each of its four entries."""


def image_pieces(layout: Layout, image: Path) -> Sectors:
    """Return the sectors to write so that a card, new or used, becomes a copy of `image`.

    Raises Failure, OSError.
    """
    manifest = read_manifest(layout, image)
    card = CardFile(image)
    if has_booted(layout, card):
        raise Failure(
            f"{image} is an image of a card that has been booted, and its data would not be "
            "copied. Write an image from `shoal image build`, and move events with `shoal backup`",
            USAGE,
        )
    # Zero the start of each partition. Otherwise a used card would keep its old file systems in the data partition and
    # in slot B (the second copy of the firmware).
    pieces = {partition.offset: bytes(MIB) for partition in layout.partitions.values()}
    pieces |= {block.offset: card.read(block.offset, block.size) for block in layout.blocks.values()}
    if decode_environment(pieces[layout.blocks["environment"].offset]) is None:
        raise Failure(f"the environment block of {image} is damaged: build or copy it again", DAMAGED)
    for extent in manifest.extents:
        pieces[extent.offset] = read_extent(image, extent) + bytes(-extent.size % SECTOR)
    return pieces | partition_tables(layout, card, image)


def has_booted(layout: Layout, card: Card) -> bool:
    """Return whether a board has booted from the card and formatted its data partition."""
    return not card.read(layout.blocks["first-boot"].offset, SECTOR).startswith(FIRST_BOOT)


def partition_tables(layout: Layout, card: Card, name: Path) -> Sectors:
    """Read the MBR and the logical partitions' tables. Raises OSError, or Failure if they differ from `layout`."""
    tables: Sectors = {}
    damaged = Failure(
        f"the partition table of {name} is missing or damaged: build or flash it again", DAMAGED
    )

    def starts(offset: int) -> list[int]:
        tables[offset] = card.read(offset, SECTOR)
        if tables[offset][SECTOR - 2 :] != b"\x55\xaa":
            raise damaged
        return [sector * SECTOR for sector in _FIRST_SECTORS.unpack(tables[offset])]

    # The MBR's last entry is the extended partition, which holds a chain of tables. Each locates its own partition,
    # relative to that table, and the following table, relative to the extended partition.
    *found, extended = starts(0)
    table = extended
    for _ in range(layout.data.number - EXTENDED_PARTITION):
        own, following, *_ = starts(table)
        found.append(table + own)
        table = extended + following
    if found != [partition.offset for partition in layout.partitions.values()]:
        raise damaged
    return tables
