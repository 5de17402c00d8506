"""An update engine for tests, which works on an image and needs neither RAUC nor root."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from shoal.errors import InvalidRequest
from shoal.firmware.blocks import Card
from shoal.firmware.layout import SECTOR, Layout, Slot
from shoal_device.updates.engine import SignedBundle


class FakeEngine:
    """A fake `UpdateEngine` that accepts the bundles named in `trusted`, and writes only their version string."""

    def __init__(self, card: Card, layout: Layout, trusted: Mapping[str, SignedBundle]) -> None:
        self._card = card
        self._layout = layout
        self._trusted = trusted

    def check(self) -> None:
        """Always succeeds, because this engine has no dependencies."""

    def verify(self, bundle: Path) -> SignedBundle:
        if bundle.name not in self._trusted:
            raise InvalidRequest("the bundle's signature is not trusted by this board")
        return self._trusted[bundle.name]

    def write(self, bundle: Path, slot: Slot, progress: Callable[[int], None]) -> None:
        self.flash(self.verify(bundle).version, slot)
        progress(100)

    def flash(self, version: str, slot: Slot) -> None:
        """Write the `version` string to the start of both partitions of `slot`."""
        for partition in (self._layout.root(slot), self._layout.boot(slot)):
            self._card.write(partition.offset, version.encode().ljust(2 * SECTOR))

    def version_in(self, slot: Slot) -> str | None:
        """The version in a slot, or None if the slot is empty or partly written."""
        root, boot = (
            self._card.read(of(slot).offset, 2 * SECTOR) for of in (self._layout.root, self._layout.boot)
        )
        return root.decode().strip() if root == boot and root.endswith(b" ") else None
