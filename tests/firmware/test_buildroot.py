"""Tests for shoal's Buildroot external tree (BR2_EXTERNAL) that do not need Buildroot itself."""

from __future__ import annotations

import re
import shutil
import tomllib
from pathlib import Path

import msgspec
import pytest

from shoal.firmware.blocks import CardFile
from shoal.firmware.layout import SLOTS
from shoal_device.slots.tryboot import TrybootSelector
from shoal_host.image.card_image import read_extent, read_manifest, sha256_of
from shoal_host.image.keys import create_keys, read_certificates
from shoal_host.image.programs import run
from shoal_host.image.sources import card_layout
from shoal_host.terminal.exits import Failure
from tools.buildroot_lint import mistakes, variables

ROOT = Path(__file__).parents[2]
TREE = ROOT / "buildroot"
LAYOUT = card_layout()
FIRMWARE = {
    "BOOTCODE_BIN": "bootcode.bin",
    "VARIANT_PI": "start.elf fixup.dat",
    "VARIANT_PI4": "start4.elf fixup4.dat",
}


def test_the_linters_find_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("BR2_EXTERNAL_SHOAL_PATH", str(TREE))
    assert list(mistakes(tmp_path)) == []
    run("shellcheck", *TREE.rglob("*.sh"))


@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        ("configs/shoal_rpi5_defconfig", "CHRONY", "CRONY", "undefined symbol BR2_PACKAGE_CRONY"),
        ("configs/shoal_rpi5_defconfig", "BR2_PACKAGE_PYTHON3=y", "", "does not build python-shoal"),
        ("configs/shoal_rpi5_defconfig", "BR2_PACKAGE_PYTHON3_PY_PYC=y", "", "leaves out Python's source"),
        ("configs/shoal_rpi5_defconfig", "post-image", "image", "image.sh is missing"),
        ("Config.in", "source", "# source", "does not build python-lz4-wheel"),
        ("package/python-shoal/Config.in", "PSUTIL", "PSUTILS", "PSUTILS is unknown"),
        ("package/python-shoal/python-shoal.mk", "_LICENSE =", "_LICENCE =", "has no licence"),
        ("package/python-lz4-wheel/python-lz4-wheel.mk", "VERSION = ", "VERSION = 1", "whl has no hash"),
    ],
)
def test_the_linter_finds_a_mistake(tmp_path, monkeypatch, file, old, new, message):
    tree = shutil.copytree(TREE, tmp_path / "tree")
    (tree / file).write_text((tree / file).read_text().replace(old, new))
    monkeypatch.setenv("BR2_EXTERNAL_SHOAL_PATH", str(tree))
    assert message in "\n".join(mistakes(tmp_path))


def test_the_packages_follow_the_project():
    selected = (TREE / "package/python-shoal/Config.in").read_text()
    for requirement in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]:
        if requirement.endswith("sys_platform == 'win32'"):
            continue
        assert f"select BR2_PACKAGE_PYTHON_{requirement.split('>')[0].upper().replace('-', '_')}" in selected
    assert "select BR2_PACKAGE_PYTHON3_ZSTD" in selected
    for package in TREE.glob("package/*-wheel"):
        assert (
            "==".join(variables(package)["SOURCE"].split("-")[:2])
            in (ROOT / "constraints.txt").read_text().split()
        )
    assert sha256_of(ROOT / "LICENSE") in (TREE / "package/python-shoal/python-shoal.hash").read_text()


@pytest.mark.parametrize("name", ["rpi3_64", "rpi4_64", "rpi5", "zero2w", "qemu_aarch64_virt"])
def test_the_scripts_make_a_card_whose_boot_image_has_arguments_for_both_slots(tmp_path, name):
    config = (TREE / f"configs/shoal_{name}_defconfig").read_text()
    (board,) = re.findall(r'POST_SCRIPT_ARGS="(.*)"', config)
    files = ["Image", "rootfs.squashfs", "u-boot.bin", "board.dtb", "target/sbin/init"]
    for option, names in FIRMWARE.items():
        files += [f"rpi-firmware/{each}" for each in names.split() if f"{option}=y" in config]
    for file in files:
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(file)
    (tmp_path / "target/etc").mkdir()
    (tmp_path / "target/etc/modules").write_text("# from the user's overlay\nw1_therm\nnbd\n")
    create_keys(tmp_path / "keys")
    env = {"FIRMWARE_KEYS": str(tmp_path / "keys")}
    run(str(TREE / "board/post-build.sh"), tmp_path / "target", board, env=env)
    run(str(TREE / "board/post-image.sh"), tmp_path, board, env=env)
    image = tmp_path / "shoal.img"
    manifest = read_manifest(LAYOUT, image)
    assert (tmp_path / "target/etc/shoal/release.json").read_bytes() == msgspec.json.encode(manifest.release)
    keyring = read_certificates(tmp_path / "keys").keyring
    assert (tmp_path / "target/etc/rauc/keyring.pem").read_text() == manifest.keyring == keyring
    assert "shoal_device.init" in (tmp_path / "target/sbin/init").read_text()
    modules = (tmp_path / "target/etc/modules").read_text().split()
    assert (modules[0], modules[-1], modules.count("nbd")) == ("dm_verity", "w1_therm", 1)
    assert '@modprobe -q "$MODALIAS"' in (tmp_path / "target/etc/mdev.conf").read_text()
    assert "\noptions brcmfmac " in (tmp_path / "target/etc/modprobe.d/brcmfmac.conf").read_text()
    assert read_extent(image, manifest.extents[-1]) == b"rootfs.squashfs"

    def read(file: str, partition: str = "boot-a") -> str:
        return run("mtype", "-i", f"{image}@@{LAYOUT.partitions[partition].offset}", f"::{file}")

    assert read("Image") == "Image"
    for slot in SLOTS:
        if manifest.release.selector == "tryboot":
            assert TrybootSelector(CardFile(image), LAYOUT).preferred() == "A"
            (file,) = re.findall(
                rf"boot_partition={LAYOUT.boot(slot).number}]\ncmdline=(.*)", read("config.txt")
            )
            arguments = read(file)
            # Old Pi firmware does not support the `boot_partition` filter. It reads either cmdline.txt, or the file
            # named by the last `cmdline=` line. So that line must name cmdline.txt too.
            assert re.findall(r"cmdline=(.*)", read("config.txt"))[-1] == "cmdline.txt"
            assert "rauc.slot=A" in read("cmdline.txt")
        else:
            assert "kernel.scr" in read("boot.scr", "bootloader")
            (arguments,) = re.findall(rf"= {slot}; then\n(.*)", read("kernel.scr"))
        assert re.search(rf"root=/dev/\w+{LAYOUT.root(slot).number} .* rauc.slot={slot} ", arguments)


def test_post_image_names_a_missing_file(tmp_path):
    with pytest.raises(Failure, match=r"post-image failed: .*Image"):
        run(str(TREE / "board/post-image.sh"), tmp_path, "rpi5-tryboot")
