"""Selects which firmware slot (A or B) boots: the interface, and an implementation for each bootloader."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from shoal.firmware.blocks import Card
from shoal.firmware.layout import Layout, Slot
from shoal.firmware.release import Selector
from shoal_device.slots.tryboot import TrybootSelector
from shoal_device.slots.u_boot import UBootSelector


class SlotSelector(Protocol):
    """Selects the firmware slot to boot.

    Each method is idempotent, returns only once its change is durable, and may raise OSError.
    """

    def preferred(self) -> Slot:
        """The slot that an ordinary reset boots."""

    def disable(self, slot: Slot) -> None:
        """Make `slot` unbootable, so that it can be safely overwritten. Raises ValueError for the preferred slot."""

    def try_once(self, slot: Slot) -> str:
        """Schedule one trial boot of the firmware in `slot`. Return the argument that the reboot call needs for it."""

    def confirm(self, slot: Slot) -> None:
        """Make this slot the preferred one."""


SELECTORS: Final[dict[Selector, Callable[[Card, Layout], SlotSelector]]] = {
    "u-boot": UBootSelector,
    "tryboot": TrybootSelector,
}
