"""Tests that a machine is identified by its hardware serial numbers, and that a container has none.

Serial numbers are used because they do not move to another machine with the SD card.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.system.hardware import digests, read_serials

UUID = "4c4c4544-0042-3510-8052-b4c04f4d3232"


def machine(root: Path, files: dict[str, str]) -> Path:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content)
    return root


def interface(root: Path, name: str, address: str, *, kind: str = "0", at: str = "pci0000:00") -> None:
    """Creates a network interface as /sys shows it. `at` is its device, and is empty for a virtual interface."""
    place = f"sys/class/net/{name}"
    machine(root, {f"{place}/address": f"{address}\n", f"{place}/addr_assign_type": f"{kind}\n"})
    if at:
        device = root / "sys/devices" / at / name
        device.mkdir(parents=True)
        (root / place / "device").symlink_to(device)


def test_a_small_board_has_a_serial_number_and_an_address(tmp_path: Path) -> None:
    machine(tmp_path, {"proc/device-tree/serial-number": "10000000abcdef01\0"})
    interface(tmp_path, "eth0", "dc:a6:32:00:00:01")
    assert read_serials(tmp_path) == ("10000000abcdef01", "dc:a6:32:00:00:01")


def test_only_addresses_that_stay_with_the_machine_count(tmp_path: Path) -> None:
    machine(tmp_path, {"sys/class/dmi/id/product_uuid": f"{UUID.upper()}\n"})
    interface(tmp_path, "eth0", "a4:bb:6d:00:00:01")
    interface(tmp_path, "docker0", "a4:bb:6d:00:00:02", at="")
    interface(tmp_path, "usb0", "a4:bb:6d:00:00:03", at="pci0000:00/usb1")
    interface(tmp_path, "eth1", "02:bb:6d:00:00:05")
    interface(tmp_path, "eth2", "00:00:00:00:00:00")
    interface(tmp_path, "ib0", "")
    assert read_serials(tmp_path) == (UUID, "a4:bb:6d:00:00:01")
    interface(tmp_path, "wlan0", "a4:bb:6d:00:00:04", kind="3")
    assert read_serials(tmp_path) == (UUID,), (
        "the remaining address may belong to a dock that moves to another machine"
    )


@pytest.mark.parametrize(
    "text", ["", "00000000-0000-0000-0000-000000000000", "03000200-0400-0500-0006-000700080009"]
)
def test_placeholder_uuids_are_ignored(tmp_path: Path, text: str) -> None:
    assert read_serials(machine(tmp_path, {"sys/class/dmi/id/product_uuid": text})) == ()


@pytest.mark.parametrize("sign", [".dockerenv", "run/.containerenv", "namespace"])
def test_a_container_has_no_serial_numbers(tmp_path: Path, sign: str) -> None:
    namespace = tmp_path / "proc/self/ns/pid"
    machine(tmp_path, {"sys/class/dmi/id/product_uuid": UUID, "proc/self/ns/other": ""})
    namespace.symlink_to("pid:[4026531836]")
    assert read_serials(tmp_path) == (UUID,)
    if sign == "namespace":
        namespace.unlink()
        namespace.symlink_to("pid:[4026532201]")
    else:
        machine(tmp_path, {sign: ""})
    assert read_serials(tmp_path) == ()


def test_digests_reveal_no_serial_number_and_differ_by_key() -> None:
    (one,), (other,) = digests((UUID,), b"one"), digests((UUID,), b"other")
    assert one == digests((UUID,), b"one")[0] != other
    assert UUID.encode() not in one
