"""What an update needs of a bootloader."""

from __future__ import annotations

from typing import Protocol

from shoal.firmware.layout import Slot


class SlotSelector(Protocol):
    """Calls block until their change is durable, are safe to repeat, and raise OSError."""

    def preferred(self) -> Slot:
        """The slot that an ordinary reset boots."""

    def disable(self, slot: Slot) -> None:
        """Never boot this slot, which is about to be overwritten. Raises ValueError if it is the preferred one."""

    def try_once(self, slot: Slot) -> str:
        """Arrange one try of this slot, and return the argument that the reboot needs for it."""

    def confirm(self, slot: Slot) -> None:
        """Make this slot the preferred one."""
