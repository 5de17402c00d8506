"""Selects the firmware slot to boot by setting variables in both copies of U-Boot's environment."""

from __future__ import annotations

from shoal.firmware.blocks import Card
from shoal.firmware.environment import decode_environment, encode_environment
from shoal.firmware.layout import SLOTS, Block, Layout, Slot


class UBootSelector:
    """A `SlotSelector` for U-Boot.

    The SD card holds two copies of U-Boot's environment variables. This class reads the main copy first and falls back
    to the spare, as the boot script does.
    """

    def __init__(self, card: Card, layout: Layout) -> None:
        self._card = card
        self._copies = [layout.blocks["environment"], layout.blocks["environment-copy"]]

    def preferred(self) -> Slot:
        return self._order()[0]

    def disable(self, slot: Slot) -> None:
        if slot == self.preferred():
            raise ValueError(
                f"slot {slot} is the preferred one, so it cannot be disabled: confirm the other slot first"
            )
        self._write(BOOT_ORDER=self.preferred())

    def try_once(self, slot: Slot) -> str:
        # The boot script erases BOOT_TRY before it starts that slot, so the next reset follows BOOT_ORDER again.
        self._write(BOOT_ORDER=" ".join(self._order()), BOOT_TRY=slot)
        return ""

    def confirm(self, slot: Slot) -> None:
        self._write(BOOT_ORDER=" ".join(dict.fromkeys((slot, *self._order()))))

    def _order(self) -> list[Slot]:
        variables = self._read(self._copies[0]) or self._read(self._copies[1]) or {}
        names = variables.get("BOOT_ORDER", "").split()
        return [slot for name in names for slot in SLOTS if slot == name] or list(SLOTS)

    def _read(self, block: Block) -> dict[str, str] | None:
        return decode_environment(self._card.read(block.offset, block.size))

    def _write(self, **variables: str) -> None:
        # U-Boot's environment is stored twice. Write the copy in use last, so that a power cut always leaves one intact
        # copy.
        for block in reversed(self._copies) if self._read(self._copies[0]) else self._copies:
            self._card.write(block.offset, encode_environment(variables, block.size))
