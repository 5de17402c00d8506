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
        """Stop `slot` from being booted, before it is overwritten. Raises ValueError for the preferred slot."""

    def try_once(self, slot: Slot) -> str:
        """Schedule a single trial boot of this slot, and return the argument to pass to the reboot."""

    def confirm(self, slot: Slot) -> None:
        """Make this slot the preferred one."""


SELECTORS: Final[dict[Selector, Callable[[Card, Layout], SlotSelector]]] = {
    "u-boot": UBootSelector,
    "tryboot": TrybootSelector,
}
