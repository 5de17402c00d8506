"""The interface to the program that verifies firmware bundles and writes them to a slot on the card."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Protocol

from shoal.firmware.layout import Slot


class SignedBundle(NamedTuple):
    """The manifest fields of a firmware bundle, returned once the bundle's signature has been verified."""

    compatible: str
    version: str
    feature_level: int


class UpdateEngine(Protocol):
    """Verifies and writes firmware bundles. Its methods are blocking, and raise OSError if the engine itself fails."""

    def check(self) -> None:
        """Raise OSError if the engine is unable to install bundles."""

    def verify(self, bundle: Path) -> SignedBundle:
        """Check a bundle's signature, and write nothing. Raises InvalidRequest."""

    def write(self, bundle: Path, slot: Slot, progress: Callable[[int], None]) -> None:
        """Write a bundle durably to the inactive slot. `progress` is called with the percentage written."""
