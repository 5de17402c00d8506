"""Tests that the Raspberry Pi boot files match Debian's kernel and work with Debian's U-Boot."""

from __future__ import annotations

import gzip
import os
import re
import shutil
import struct
import subprocess
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import pytest

from shoal.firmware.blocks import CardFile
from shoal.firmware.environment import encode_environment
from shoal.firmware.layout import MIB
from shoal.system.durable import locked
from shoal_host.image.base_system import compile_script, make_base_system, make_boot
from shoal_host.image.cache import cached, default_cache
from shoal_host.image.card_image import assemble, make_fat
from shoal_host.image.device_tree import DeviceTree, decode_tree, encode_tree
from shoal_host.image.downloads import unpack_debian
from shoal_host.image.generated import boot_script
from shoal_host.image.pi_hardware import FROM_FIRMWARE, INTERFACES
from shoal_host.image.sources import recipe
from tests.support.fixtures.firmware import LAYOUT, RELEASE
from tests.support.processes.emulated_board import patiently

BOARDS = recipe().boards
PIS = [name for name, board in BOARDS.items() if board.bootloader_files]
PI_3, PI_3_PLUS, PI_4 = "bcm2837-rpi-3-b.dtb", "bcm2837-rpi-3-b-plus.dtb", "bcm2711-rpi-4-b.dtb"
TREE_ADDRESS = BOARDS["rpi3"].scratch_address + 31 * MIB
# Linux picks the driver of a USB or SDIO device by the ids that the device reports, not from the device tree.
FOUND_ON_THE_BUS = {
    "usb424,9514": b"usb_hub_wq",
    "usb424,7800": b"alias=usb:v0424p7800",
    "usb424,ec00": b"alias=usb:v0424pEC00",
    "brcm,bcm4329-fmac": b"alias=sdio:c*v02D0dA9A6",
}
# The vendor, the product, and the interface's class, subclass and protocol.
USB_DEVICES = {
    "Realtek RTL8150": "0BDA 8150 FF 00 FF",
    "Realtek RTL8152": "0BDA 8152 FF FF 00",
    "Realtek RTL8153": "0BDA 8153 FF FF 00",
    "Realtek RTL8156": "0BDA 8156 FF FF 00",
    "ASIX AX88178": "0B95 1780 FF FF 00",
    "ASIX AX88179": "0B95 1790 FF FF 00",
    "ASIX AX88772B": "0B95 772B FF FF 00",
    "Aquantia AQC111": "2ECA C101 FF FF 00",
    "CoreChips SR9700": "0FE6 9700 00 00 00",
    "Davicom DM9601": "0A46 9601 00 00 00",
    "Microchip LAN7500": "0424 7500 FF 00 FF",
    "Microchip LAN7800": "0424 7800 FF 00 FF",
    "Microchip LAN9514": "0424 EC00 FF 00 FF",
    "MosChip MCS7830": "9710 7830 FF 00 FF",
    "WCH CH9200": "1A86 E092 FF 00 00",
    "Android with RNDIS": "04E8 6863 E0 01 03",
    "Android with RNDIS, as a miscellaneous device": "18D1 4EE3 EF 04 01",
    "Android with NCM": "18D1 4EEB 02 0D 00",
    "mobile router with ECM": "12D1 14DC 02 06 00",
    "mobile router with EEM": "1D6B 0102 02 0C 07",
    "serial port with ACM": "2341 0043 02 02 01",
    "CH340": "1A86 7523 FF 01 02",
    "CP2102": "10C4 EA60 FF 00 00",
    "FT232": "0403 6001 FF FF FF",
    "PL2303": "067B 2303 FF 00 00",
}
TRANSCEIVERS = {"in AX88772B": 0x003B1881, "in LAN9514": 0x0007C0C3, "in LAN7800": 0x0007C132}

Bases = Callable[[str], Path]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Bases:
    """Return a function that builds the firmware's base system for a board model, without Python packages."""
    with locked(default_cache()):
        inputs = (recipe().suite, recipe().packages)
        debian = cached(default_cache(), "debian", inputs, partial(unpack_debian, recipe()))

    @cache
    def make(board: str) -> Path:
        output = tmp_path_factory.mktemp(board)
        make_base_system(BOARDS[board], debian, tmp_path_factory.mktemp("wheels"), output)
        return output

    return make


def trees(directory: Path) -> list[DeviceTree]:
    found = [decode_tree(file.read_bytes()) for file in directory.glob("*.dtb")]
    assert found
    return found


@pytest.mark.parametrize("interfaces", [(), tuple(INTERFACES)], ids=["plain", "all"])
@pytest.mark.parametrize("board", PIS)
def test_each_enabled_node_has_its_driver_in_the_image(base: Bases, board, interfaces, tmp_path):
    boot = make_boot(BOARDS[board], base(board), interfaces, tmp_path / "boot")
    code = [gzip.decompress((boot / name).read_bytes()) for name in ("kernel.gz", "initrd.gz")]
    code += [module.read_bytes() for module in (base(board) / "root/usr/lib/modules").rglob("*.ko")]

    @cache
    def has_driver(compatible: str) -> bool:
        # Search for the `compatible` field of the driver's `struct of_device_id`, which is padded to 128 bytes.
        entry = FOUND_ON_THE_BUS.get(compatible, b"\0" + compatible.encode().ljust(128, b"\0"))
        return any(entry in each for each in code)

    for tree in trees(boot):
        devices = {path: node.strings("compatible") for path, node in tree.root.enabled()}
        lacking = {
            path: names for path, names in devices.items() if names and not any(map(has_driver, names))
        }
        assert {path: names for path, names in lacking.items() if not path.startswith("/cpus/")} == {}
        added = {"w1-gpio", "maxim,ds3231", "rohm,dh2228fv", "brcm,bcm2835-spi", "brcm,bcm2835-pwm"}
        assert added & {name for names in devices.values() for name in names} == (
            added if interfaces else set()
        )
    assert any(b"alias=w1-family-0x28" in each for each in code)  # the DS18B20


@pytest.mark.parametrize("board", BOARDS)
def test_every_board_finds_the_driver_of_each_usb_device_that_the_manual_names(base: Bases, board):
    root = base(board) / "root"
    (modules,) = (root / "lib/modules").iterdir()

    def has_driver(alias: str) -> bool:
        options = ("--dirname", root, "--set-version", modules.name, "--config", os.devnull)
        return subprocess.run(("modprobe", *options, "--resolve-alias", alias), check=False).returncode == 0

    form = "usb:v{}p{}d0100dc00dsc00dp00ic{}isc{}ip{}in00"
    aliases = {name: form.format(*ids.split()) for name, ids in USB_DEVICES.items()}
    aliases |= {name: f"mdio:{number:032b}" for name, number in TRANSCEIVERS.items()}
    assert [name for name, alias in aliases.items() if not has_driver(alias)] == []
    assert not has_driver(form.format("046D", "0825", "0E", "01", "00"))  # a camera


@pytest.mark.parametrize("board", PIS)
def test_the_interfaces_get_their_documented_pins_and_no_pin_has_two_users(base: Bases, board, tmp_path):
    boot = make_boot(BOARDS[board], base(board), INTERFACES, tmp_path / "boot")
    for tree in trees(boot):
        nodes = dict(tree.root.enabled())
        numbered = [
            (node.cells("phandle")[0], node) for node in nodes.values() if "phandle" in node.properties
        ]
        groups = dict(numbered)
        assert len(groups) == len(numbered)
        users: dict[int, str] = {}
        for path, node in nodes.items():
            named = node.cells("pinctrl-0") if "pinctrl-0" in node.properties else ()
            pins = [pin for group in named for pin in groups[group].cells("brcm,pins")]
            for name in {"gpios", "cs-gpios"} & set(node.properties):
                lines = node.cells(name)
                pins += lines[1::3] if lines[0] == tree.phandle("gpio") else ()
            for pin in pins:
                assert users.setdefault(pin, path) == path
        wanted = {"i2c1": (2, 3), "spi": (7, 8, 9, 10, 11), "uart0": (14, 15), "pwm": (18, 19)}
        on_header = {pin: tree.path(label) for label, pins in wanted.items() for pin in pins} | {
            4: "/onewire"
        }
        assert {pin: path for pin, path in users.items() if 2 <= pin <= 27} == on_header
    assert b"ttyS1" not in (boot / "kernel.scr").read_bytes()


@pytest.mark.parametrize("board", PIS)
def test_the_card_is_device_0_and_the_i2c_bus_of_the_header_is_bus_1(base: Bases, board, tmp_path):
    card = "/emmc2bus/mmc@7e340000" if board == "rpi4" else "/soc/mmc@7e202000"
    for tree in trees(base(board) / "bootloader"):
        assert tree.root.at("aliases").strings("mmc0") == [card]
    boot = make_boot(BOARDS[board], base(board), (), tmp_path / "boot")
    for tree in trees(boot):
        assert tree.root.at("aliases").strings("i2c1") == ["/soc/i2c@7e804000"]
    script = (boot / "kernel.scr").read_bytes()
    assert b"console=ttyS1" in script
    assert (b"mw.l 0xfe100024 " if board == "rpi4" else b"mw.l 0x3f100024 ") in script


@pytest.mark.parametrize("board", PIS)
def test_u_boot_reads_no_input_and_does_not_scan_usb(base: Bases, board):
    u_boot = (base(board) / "bootloader/u-boot.bin").read_bytes()
    (environment,) = re.findall(rb"bootcmd=(?:[^\0]+\0)+", u_boot)
    assert {b"bootdelay=-2", b"stdin=nulldev"} <= set(environment.split(b"\0"))
    assert b"usb" not in environment


@pytest.mark.parametrize("board", PIS)
def test_u_boot_without_an_sd_card_says_so_and_pauses(base: Bases, board):
    u_boot = (base(board) / "bootloader/u-boot.bin").read_bytes()
    assert re.search(rb"done; echo [\w :.]+ only from an SD card\.; sleep \d+; reset\0", u_boot)
    # These are the help texts of the two commands.
    assert b"echo args to console" in u_boot
    assert b"delay execution for some time" in u_boot


@pytest.mark.parametrize("board", PIS)
def test_the_initramfs_loads_the_driver_that_restarts_the_board_first(base: Bases, board):
    initramfs = gzip.decompress((base(board) / "boot/initrd.gz").read_bytes())
    assert b"modules/00-bcm2835_wdt.ko\0" in initramfs
    # The watchdog driver must declare the hardware's limit of about 16 s (`max_hw_heartbeat_ms`). Linux then emulates
    # longer timeouts, which the init script needs.
    assert struct.pack("<3I", 0, 0, 15_999) in initramfs


@pytest.mark.parametrize("board", PIS)
def test_the_kernel_the_initramfs_and_the_tree_do_not_overlap_in_memory(base: Bases, board):
    kernel = base(board) / "boot/kernel.gz"
    with gzip.open(kernel) as file:
        offset, size = struct.unpack_from("<2Q", file.read(64), 8)
    assert 2 * MIB + offset + size <= BOARDS[board].scratch_address  # U-Boot aligns the kernel to 2 MiB
    assert max(kernel.stat().st_size, (base(board) / "boot/initrd.gz").stat().st_size) < 31 * MIB


class UBoot:
    """U-Boot on QEMU's Pi 3, with a board's boot files and a kernel that only loops."""

    def __init__(self, base: Bases, board: str, directory: Path) -> None:
        self.directory = directory
        self.first = shutil.copytree(base("rpi3") / "bootloader", directory / "first")
        self.boot = make_boot(BOARDS[board], base(board), ["1-wire"], directory / "boot")
        kernel = struct.pack("<2I6Q4sI", 0x14000000, 0, 0, 64, 0xA, 0, 0, 0, b"ARM\x64", 0)
        (self.boot / "kernel.gz").write_bytes(gzip.compress(kernel))
        # Use an empty initrd, because the emulated SD card is slow to read.
        (self.boot / "initrd.gz").write_bytes(gzip.compress(b""))

    def pretend_firmware_gave(self, tree: DeviceTree) -> None:
        (self.first / "firmware.bin").write_bytes(encode_tree(tree))
        prefix = "setenv fdt_addr 0x3000000; load mmc 0:1 ${fdt_addr} firmware.bin\n"
        compile_script(prefix + boot_script(LAYOUT, BOARDS["rpi3"]), self.first / "boot.scr")

    def run(self, until: str | None = "Starting kernel", **variables: str) -> str:
        """Boot U-Boot, and return its console output. Stop when `until` appears in the output or the board resets.

        Ctrl-C is sent to the serial port throughout, to simulate noise.
        """
        card, console = self.directory / "card.img", self.directory / "console"
        contents = {
            "bootloader": self.directory / "1",
            "boot-a": self.directory / "2",
            "root-a": self.boot / "kernel.gz",
        }
        make_fat(self.first, contents["bootloader"], RELEASE.built_s)
        make_fat(self.boot, contents["boot-a"], RELEASE.built_s)
        assemble(LAYOUT, RELEASE, contents, card)
        os.truncate(card, 1024 * MIB)
        block = LAYOUT.blocks["environment"]
        CardFile(card).write(block.offset, encode_environment({"BOOT_ORDER": "A"} | variables, block.size))
        command = (
            "qemu-system-aarch64 -machine raspi3b,memory-backend=ram -display none -monitor none -no-reboot "
            "-object memory-backend-file,id=ram,size=1G,mem-path=ram,share=on "
            f"-kernel first/u-boot.bin -dtb first/{PI_3} "
            "-drive if=sd,format=raw,file=card.img -serial null -chardev stdio,id=pins,signal=off -serial chardev:pins"
        )
        (self.directory / "noise").write_bytes(b"\x03" * 100_000)
        with (
            console.open("wb") as output,
            (self.directory / "noise").open("rb") as noise,
            subprocess.Popen(command.split(), cwd=self.directory, stdin=noise, stdout=output) as qemu,
        ):
            try:
                patiently(
                    console.read_bytes,
                    lambda text: qemu.poll() is not None or (until and until.encode() in text),
                )
            finally:
                qemu.kill()
        return console.read_text(errors="replace")

    def tree_for_linux(self) -> DeviceTree:
        text = self.run()
        assert f"Booting using the fdt blob at {TREE_ADDRESS:#x}" in text
        assert "Starting kernel" in text
        return decode_tree(CardFile(self.directory / "ram").read(TREE_ADDRESS, MIB))


def firmware_tree(file: Path) -> DeviceTree:
    tree = decode_tree(file.read_bytes())
    tree.root.add("system", {"linux,revision": 0xC03115})
    tree.root.add("chosen", {"kaslr-seed": (5, 6)})
    return tree


@pytest.mark.parametrize("name", [pytest.param(PI_3, marks=pytest.mark.soak), PI_3_PLUS])
def test_linux_gets_the_tree_of_its_slot_and_model_despite_noise_on_the_serial_pins(
    base: Bases, name, tmp_path
):
    u_boot = UBoot(base, "rpi3", tmp_path)
    firmware = firmware_tree(u_boot.first / name)
    u_boot.pretend_firmware_gave(firmware)
    root = u_boot.tree_for_linux().root
    assert root.strings("compatible") == firmware.root.strings("compatible")
    assert root.at("onewire").strings("compatible") == ["w1-gpio"]
    assert root.at("system").cells("linux,revision") == (0xC03115,)
    assert any(root.at(root.at("aliases").strings("ethernet0")[0]).properties["local-mac-address"])


def test_what_the_firmware_sets_on_a_newer_pi_4_reaches_the_tree_of_the_slot(base: Bases, tmp_path):
    u_boot = UBoot(base, "rpi4", tmp_path)
    firmware = firmware_tree(base("rpi4") / "bootloader" / PI_4)
    firmware.root.at("emmc2bus").update({"dma-ranges": (0, 0, 0, 0, 0xFC000000)})
    firmware.node("pcie0").update({"dma-ranges": (0x2000000, 4, 0, 0, 0, 2, 0)})
    firmware.node("phy1").update({"reg": 0})
    u_boot.pretend_firmware_gave(firmware)
    root = u_boot.tree_for_linux().root
    assert root.at("emmc2bus").cells("dma-ranges") == (0, 0, 0, 0, 0xFC000000)
    for path, name in FROM_FIRMWARE[:-1]:  # skip the last item, the KASLR seed, which U-Boot replaces
        assert root.at(path).cells(name) == firmware.root.at(path).cells(name)


def test_a_property_that_does_not_fit_is_reported_and_the_firmwares_tree_is_used(base: Bases, tmp_path):
    u_boot = UBoot(base, "rpi4", tmp_path)
    firmware = firmware_tree(base("rpi4") / "bootloader" / PI_4)
    firmware.root.at("emmc2bus").update({"dma-ranges": (0,) * 10})
    u_boot.pretend_firmware_gave(firmware)
    text = u_boot.run()
    assert "shoal: /emmc2bus dma-ranges cannot be copied" in text
    assert "Booting using the fdt blob at 0x3000000" in text


def test_a_slot_without_its_tree_gives_way_to_the_other_slot(base: Bases, tmp_path):
    u_boot = UBoot(base, "rpi3", tmp_path)
    (u_boot.boot / PI_3).unlink()
    assert "shoal: starting slot B" in u_boot.run("starting slot B", BOOT_ORDER="A B")


def test_a_kernel_on_trial_that_hangs_is_reset_by_the_watchdog(base: Bases, tmp_path):
    # The kernel need not really hang: QEMU's watchdog resets the board as soon as it is started.
    text = UBoot(base, "rpi3", tmp_path).run(None, BOOT_ORDER="B", BOOT_TRY="A")
    assert "Uncompressed size" in text
    assert "cannot be started" not in text
