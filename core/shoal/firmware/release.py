"""The version and the manifest of a firmware image."""

from __future__ import annotations

from typing import Literal

import msgspec

Selector = Literal["u-boot", "tryboot"]


class Release(msgspec.Struct, frozen=True):
    """A version of the firmware for one kind of board.

    - `built_s`: the Unix timestamp of the firmware's sources. A board never boots with an earlier time.
    - `selector`: the mechanism that chooses the slot to boot.
    - `feature_level`: the highest feature level (data format version) that this firmware can read.
    """

    board: str
    version: str
    built_s: int
    selector: Selector
    feature_level: int

    @property
    def compatible(self) -> str:
        """The name by which RAUC checks whether a bundle fits a board."""
        return f"shoal-{self.board}"


class Extent(msgspec.Struct, frozen=True):
    """The used part of a partition in an image: `size` bytes at `offset`."""

    partition: str
    offset: int
    size: int
    sha256: str


class ImageManifest(msgspec.Struct, frozen=True):
    """The content of the `manifest` block. Partition data outside `extents` is never read and need not be written."""

    release: Release
    size: int
    extents: tuple[Extent, ...]
    keyring: str = ""
    """A copy of the certificates that the root file system trusts for updates, in PEM."""
