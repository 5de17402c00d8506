"""Building and inspecting real images."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

import pytest

from shoal.firmware.blocks import CardFile
from shoal_host.image.card_image import sha256_of
from shoal_host.image.programs import run
from shoal_host.image.sources import recipe
from shoal_host.qemu.cards import copy_to_card
from tests.support.fixtures.firmware import LAYOUT
from tests.support.processes.emulated_board import shoal_command


def test_the_same_inputs_give_the_same_image(image: Path, tmp_path: Path, figure) -> None:
    started_s = time.monotonic()
    options = ("--board", "qemu-virt-arm64", "--version", "1", "--output", tmp_path / "my cards/again.img")
    output = shoal_command(
        "image", "build", *options, cwd=image.parent, umask=0o077, env=os.environ | {"TZ": "JST-9"}
    )
    figure(f"build with a warm cache: {time.monotonic() - started_s:.0f} s")
    assert f"SHA-256  {sha256_of(image)}" in output


def test_the_sbom_lists_what_is_in_the_image_and_nothing_else(image: Path) -> None:
    names = {each["name"] for each in json.loads(image.with_suffix(".sbom.json").read_text())["components"]}
    assert {"shoal", "aiohttp", "libc6", "rauc", "chrony", "u-boot-qemu", "uvloop", "backports.zstd"} <= names
    assert any(name.startswith("linux-image-") for name in names)
    assert not {"perl", "systemd", "raspi-firmware"} & names


def test_every_module_has_bytecode_for_the_python_of_the_image(image: Path) -> None:
    files = set(run("unsquashfs", "-offset", LAYOUT.root("A").offset, "-ls", image).splitlines())
    modules = [Path(file) for file in files if file.endswith(".py")]
    tag = f"cpython-{recipe().python.replace('.', '')}"
    assert len(modules) > 1000
    assert [each for each in modules if f"{each.parent}/__pycache__/{each.stem}.{tag}.pyc" not in files] == []


def test_damaged_truncated_and_foreign_images_are_reported(image: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy.img"
    copy_to_card(image, copy)
    CardFile(copy).write(LAYOUT.root("A").offset + 9999, b"damage")
    assert "partition root-a" in shoal_command("image", "inspect", copy, exit_code=7)
    os.truncate(copy, LAYOUT.size // 2)
    assert "truncated" in shoal_command(
        "qemu", "run", "--image", copy, "--port", 24589, exit_code=7, cwd=tmp_path
    )
    copy.write_text("something else")
    assert "not a shoal image" in shoal_command("image", "inspect", copy, exit_code=2)


@pytest.mark.slow_sampled
@pytest.mark.parametrize("board", ["rpi4", "zero2w"])
def test_images_for_raspberry_pis_have_wifi(board: str, tmp_path: Path) -> None:
    shoal_command("image", "build", "--board", board, cwd=tmp_path)
    files = run("unsquashfs", "-offset", LAYOUT.root("A").offset, "-ls", tmp_path / f"build/{board}.img")
    for name in ("/wpa_supplicant", "/iw", "/brcmfmac.ko", "/brcmfmac-wcc.ko", "-sdio.bin", "/regulatory.db"):
        assert f"{name}\n" in files
    assert "/etc/modprobe.d/brcmfmac.conf\n" in files
