"""What an update needs of the program that checks bundles and writes slots."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Protocol

from shoal.firmware.layout import Slot


class SignedBundle(NamedTuple):
    """What a bundle with a good signature says about itself."""

    compatible: str
    version: str
    feature_level: int


class UpdateEngine(Protocol):
    """Calls block, and raise OSError if the engine itself fails."""

    def check(self) -> None:
        """Return if the engine could install a bundle."""

    def verify(self, bundle: Path) -> SignedBundle:
        """Check a bundle's signature, and write nothing. Raises InvalidRequest."""

    def write(self, bundle: Path, slot: Slot, progress: Callable[[int], None]) -> None:
        """Write a bundle durably to the slot that is not running. `progress` gets percentages."""
