"""Adapts Debian's device trees for the Raspberry Pi, and turns on the interfaces of the pin header."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from fnmatch import fnmatch
from typing import Final

from shoal_host.image.device_tree import DeviceTree, Value

FROM_FIRMWARE: Final = (
    # These DMA ranges differ between revisions of the Pi 4's chip. With the wrong ranges, the SD card and USB do not
    # work.
    ("/emmc2bus", "dma-ranges"),
    ("/scb/pcie@7d500000", "dma-ranges"),
    ("/scb/ethernet@7d580000/mdio@e14/ethernet-phy@1", "reg"),
    ("/system", "linux,revision"),  # GPIO libraries identify the board by this number
    ("/chosen", "kaslr-seed"),
)
"""The device tree properties that the Pi's firmware sets at boot.

The memory size and the MAC address are not listed, because U-Boot adds them itself.
"""

ALWAYS_ON: Final = "i2c"
"""The pin header interface that is always on, even without `--enable`, for compatibility with earlier releases."""

# Device tree entries that get no driver: the image supports no graphics, sound, cameras or Bluetooth. The text console
# on HDMI works without these drivers.
_UNUSED: Final = (
    *("*-hdmi", "*-hdmi[01]", "*-hvs", "*-pixelvalve?", "*-txp", "*-v3d", "*-vc[45]", "*-vec"),
    *("*-pwm", "*-vchiq", "i2c-mux-pinctrl", "*-bt"),
    "*-system-timer",  # only 32-bit kernels use this timer
)
# Constants from Linux's device tree bindings: pin functions (`brcm,function`), pull resistors (`brcm,pull`) and GPIO
# flags.
_INPUT = 0
_ALT0 = 4
_ALT5 = 2
_NO_PULL = 0
_PULL_UP = 2
_ACTIVE_LOW = 1
_OPEN_DRAIN = 6


def number_card_first(tree: DeviceTree) -> None:
    """Give the SD card the device number 0 (`mmc0`). On a Pi 4, that number would go to the Wi-Fi chip's controller."""
    card = tree.path("emmc2" if _is_pi_4(tree) else "sdhost")
    tree.root.add("aliases", {"mmc0": card, "mmc1": tree.path("sdhci")})


def adapt_for_linux(tree: DeviceTree, interfaces: Collection[str]) -> None:
    """Disable the devices that the image has no driver for, and enable `interfaces` (keys of INTERFACES)."""
    unused = (*_UNUSED, "brcm,bcm2835-usb", "usb-nop-xceiv") if _is_pi_4(tree) else _UNUSED  # its USB-C port
    for _, node in list(tree.root.enabled()):
        if any(fnmatch(name, pattern) for name in node.strings("compatible") for pattern in unused):
            node.update({"status": "disabled"})
    # The Zero 2 W's device tree claims pins 4 to 11 at boot and drives some of them. Free the pins, because SPI needs
    # them.
    for name in ("pinctrl-names", "pinctrl-0"):
        tree.node("gpio").properties.pop(name, None)
    # Add placeholders for two of the properties in FROM_FIRMWARE. The boot script fills them with values from the Pi's
    # firmware.
    tree.root.add("system", {"linux,revision": 0})
    tree.root.add("chosen", {"kaslr-seed": (0, 0)})
    for name, enable in INTERFACES.items():
        if name in interfaces or name == ALWAYS_ON:
            enable(tree)


def watchdog_address(tree: DeviceTree) -> int:
    """Return the address at which the CPU sees the registers of the watchdog."""
    ranges = tree.root.at("soc").cells("ranges")
    on_bus = ranges[0]
    on_cpu = ranges[tree.root.cells("#address-cells")[0]]
    return tree.node("pm").cells("reg")[0] - on_bus + on_cpu


def _is_pi_4(tree: DeviceTree) -> bool:
    return "brcm,bcm2711" in tree.root.strings("compatible")


def _i2c(tree: DeviceTree) -> None:
    # Without aliases, the buses of the Pi 4's HDMI sockets take the numbers 0 and 1.
    tree.root.add("aliases", {"i2c0": tree.path("i2c0"), "i2c1": tree.path("i2c1")})
    tree.node("i2c1").update({"status": "okay"})


def _spi(tree: DeviceTree) -> None:
    gpio = tree.phandle("gpio")
    spi = tree.node("spi")
    pins = _pins(tree, "spi", dict.fromkeys((9, 10, 11), _ALT0))
    spi.update({"status": "okay", "cs-gpios": (gpio, 8, _ACTIVE_LOW, gpio, 7, _ACTIVE_LOW), **pins})
    for select in (0, 1):
        # Linux refuses "spidev" as a `compatible` value, so name an arbitrary chip that the spidev driver accepts.
        chip: dict[str, Value] = {"compatible": "rohm,dh2228fv", "spi-max-frequency": 125_000_000}
        spi.add(f"spidev@{select}", {**chip, "reg": select})
    tree.root.add("aliases", {"spi0": tree.path("spi")})


def _one_wire(tree: DeviceTree) -> None:
    tree.root.add("onewire", {"compatible": "w1-gpio", "gpios": (tree.phandle("gpio"), 4, _OPEN_DRAIN)})


def _serial(tree: DeviceTree) -> None:
    """Route the Pi's full UART to the GPIO header, instead of to the Bluetooth chip.

    By default the header gets the mini UART, which does not support parity.
    """
    uart = tree.node("uart0")
    # Pins 30 to 33 connect the UART to the Bluetooth chip. Make them plain GPIO inputs, or the UART would receive from
    # both that chip and the header.
    functions = {14: _ALT0, 15: _ALT0} | dict.fromkeys(range(30, 34), _INPUT)
    # On some boards, one of the UART's pin groups supplies the wireless chip's clock. Keep that group.
    clock = [group for group in uart.cells("pinctrl-0") if group == tree.phandle("gpclk2_gpio43")]
    uart.update(_pins(tree, "serial", functions, *clock, pulled_up=(15,)))
    uart.properties.pop("uart-has-rtscts", None)
    tree.node("uart1").update({"status": "disabled"})
    del tree.root.at("chosen").properties["stdout-path"]


def _pwm(tree: DeviceTree) -> None:
    tree.node("pwm").update({"status": "okay", **_pins(tree, "pwm", {18: _ALT5, 19: _ALT5})})


def _ds3231(tree: DeviceTree) -> None:
    tree.node("i2c1").add("rtc@68", {"compatible": "maxim,ds3231", "reg": 0x68})


def _pins(
    tree: DeviceTree,
    name: str,
    functions: Mapping[int, int],
    *other_groups: int,
    pulled_up: Collection[int] = (),
) -> dict[str, Value]:
    """Add a group of GPIO pins to the device tree, and return the properties that assign it to a device.

    `functions` maps each pin number to its function.
    """
    # Unique per pin group, and far above the phandles in Debian's device trees.
    phandle = 0x10000 + min(functions)
    group: dict[str, Value] = {
        "phandle": phandle,
        "brcm,pins": tuple(functions),
        "brcm,function": tuple(functions.values()),
        "brcm,pull": tuple(_PULL_UP if pin in pulled_up else _NO_PULL for pin in functions),
    }
    tree.node("gpio").add(f"header-{name}", group)
    return {"pinctrl-names": "default", "pinctrl-0": (phandle, *other_groups)}


INTERFACES: Final[Mapping[str, Callable[[DeviceTree], None]]] = {
    "i2c": _i2c,
    "spi": _spi,
    "1-wire": _one_wire,
    "serial": _serial,
    "pwm": _pwm,
    "ds3231": _ds3231,
}
"""The hardware interfaces that `shoal image build --enable` accepts. No two of them share a pin."""
