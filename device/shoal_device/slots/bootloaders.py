"""The slot selector for each kind of bootloader."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shoal.firmware.blocks import Card
from shoal.firmware.layout import Layout
from shoal.firmware.release import Selector
from shoal_device.slots.selector import SlotSelector
from shoal_device.slots.tryboot import TrybootSelector
from shoal_device.slots.u_boot import UBootSelector

SELECTORS: Final[dict[Selector, Callable[[Card, Layout], SlotSelector]]] = {
    "u-boot": UBootSelector,
    "tryboot": TrybootSelector,
}
