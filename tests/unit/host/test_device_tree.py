"""Tests for reading, writing and editing flattened device trees (`.dtb` files)."""

from __future__ import annotations

import contextlib
import struct
from random import Random

import pytest
from click.testing import CliRunner

from shoal_host.commands.firmware.image import build
from shoal_host.image.base_system import unattended_u_boot
from shoal_host.image.device_tree import DeviceTree, Node, decode_tree, encode_tree
from shoal_host.terminal.exits import Failure


def example() -> DeviceTree:
    root = Node()
    root.update({"linux,phandle": 1, "phandle": 2, "model": "odd", "ranges": ()})
    root.add("on@1", {"status": "okay", "reg": (1, 2)})
    root.add("off", {"status": "disabled"})
    root.at("off").add("below", {})
    return DeviceTree(root, struct.pack(">4Q", 0, 0x1000, 0, 0))


def test_a_tree_is_read_as_it_was_written():
    assert decode_tree(encode_tree(example()) + b"padding") == example()


def test_a_node_below_a_disabled_node_is_not_enabled():
    assert [path for path, _ in example().root.enabled()] == ["/on@1"]


def test_a_damaged_tree_is_parsed_or_refused():
    blob, random = encode_tree(example()), Random(1)
    for size in range(len(blob)):
        with pytest.raises(ValueError, match="device tree"):
            decode_tree(blob[:size])
    for _ in range(2000):
        damaged = bytearray(blob)
        damaged[random.randrange(len(blob))] = random.choice((0, 1, 2, 3, 9, 255))
        with contextlib.suppress(ValueError):
            assert isinstance(decode_tree(bytes(damaged)).root, Node)


@pytest.mark.parametrize("u_boot", [b"\0nulldev\0", b"\0nulldev\0bootcmd=no room\0bootdelay=2\0\0"])
def test_a_u_boot_whose_environment_cannot_be_replaced_is_refused(u_boot):
    with pytest.raises(Failure, match="U-Boot has changed"):
        unattended_u_boot(u_boot)


def test_the_emulated_board_has_no_interfaces_to_enable():
    result = CliRunner().invoke(build, ["--board", "qemu-virt-arm64", "--enable", "spi"])
    assert result.exit_code == 2
    assert "no pin header" in result.output
