"""The version and the manifest of a firmware image."""

from __future__ import annotations

from typing import Literal

import msgspec

Selector = Literal["u-boot", "tryboot"]


class OverlayFile(msgspec.Struct, frozen=True):
    """A file that an overlay added to an image. `name` is its path in the image, which may be shortened."""

    path_hash: str
    name: str


class Release(msgspec.Struct, frozen=True):
    """A version of the firmware for one kind of board.

    - `built_s`: the Unix timestamp of the firmware's sources. After boot, the board's clock is at least this time.
    - `selector`: the mechanism that chooses the slot to boot.
    - `feature_level`: the highest feature level (data format version) that this firmware can read.
    - `interfaces`: the optional interfaces of the pin header that `shoal image build --enable` turned on.
    - `overlay`: the files that `shoal image build --overlay` added, or a sample of them if they are many.
    - `oldest_level`: the lowest feature level at which this firmware runs. It raises older data to that level.
    """

    board: str
    version: str
    built_s: int
    selector: Selector
    feature_level: int
    interfaces: tuple[str, ...] = ()
    overlay: tuple[OverlayFile, ...] = ()
    oldest_level: int = 1

    @property
    def compatible(self) -> str:
        """The `compatible` string, which RAUC compares to check that a bundle was built for this kind of board."""
        return f"shoal-{self.board}"


class Extent(msgspec.Struct, frozen=True):
    """The used part of a partition in an image: `size` bytes at `offset`."""

    partition: str
    offset: int
    size: int
    sha256: str


class ImageManifest(msgspec.Struct, frozen=True):
    """The content of a card's `manifest` block, which describes the firmware image.

    `extents` lists the parts of the partitions that are in use. The other parts need not be written to the card.
    """

    release: Release
    size: int
    extents: tuple[Extent, ...]
    keyring: str = ""
    """A copy of the certificates (PEM) that this image's firmware uses to verify updates."""
