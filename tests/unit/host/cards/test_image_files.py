"""Tests `shoal flash` and `shoal provision` on image files, including on simulated macOS and Windows."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.firmware.blocks import FIRST_BOOT, CardFile, encode_record, erase, read_record
from shoal.firmware.environment import encode_environment
from shoal.firmware.layout import EXTENDED_PARTITION, SECTOR
from shoal.firmware.provisioning import Credentials, Provisioning
from shoal.firmware.release import Extent, ImageManifest
from shoal.system import durable
from shoal_host.cards.targets import examine
from shoal_host.terminal.exits import Failure
from tests.support.fixtures.cli import run
from tests.support.fixtures.firmware import LAYOUT, RELEASE
from tools.manual import DOCS

WITHOUT_POSIX = """
import asyncio, os, signal, sys, time
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
for name in '''posix_fadvise posix_fallocate fdatasync pread preadv pwrite geteuid getuid chown fchown fchmod major
        statvfs uname O_DIRECT O_DIRECTORY O_CLOEXEC O_NOFOLLOW O_NONBLOCK'''.split():
    delattr(os, name)
del signal.SIGHUP, time.CLOCK_BOOTTIME
from shoal_host.group import main
for line in sys.argv[1:]:
    assert not main(line.split(), standalone_mode=False)
"""


def table(*offsets: int) -> bytes:
    entries = b"".join(struct.pack("<8xI4x", offset // SECTOR) for offset in offsets)
    return (bytes(446) + entries).ljust(SECTOR - 2, b"\0") + b"\x55\xaa"


@pytest.fixture(autouse=True)
def image(tmp_path: Path, monkeypatch) -> None:
    """Make a sparse image with real partition tables and blocks, and one sector in place of a root file system."""
    monkeypatch.chdir(tmp_path)
    card, blocks, root = CardFile(Path("image")), LAYOUT.blocks, b"\r\n\x1a".ljust(SECTOR, b"\n")
    card.path.touch()
    os.truncate(card.path, LAYOUT.size)
    starts = [partition.offset for partition in LAYOUT.partitions.values()]
    primary, logical = starts[: EXTENDED_PARTITION - 1], starts[EXTENDED_PARTITION - 1 :]
    card.write(0, table(*primary, logical[0] - SECTOR))
    for start, following in zip(logical, [*logical[1:], logical[0]], strict=True):
        card.write(start - SECTOR, table(SECTOR, following - logical[0]))
    extent = Extent("root-a", logical[0], SECTOR, hashlib.sha256(root).hexdigest())
    card.write(extent.offset, root)
    manifest = ImageManifest(RELEASE, LAYOUT.size, (extent,))
    card.write(blocks["manifest"].offset, encode_record(manifest, blocks["manifest"]))
    card.write(blocks["environment"].offset, encode_environment({}, blocks["environment"].size))
    card.write(blocks["first-boot"].offset, FIRST_BOOT)
    Path("barn.toml").write_text('mqtt_password = "correct horse"\n[[board]]\nnode_id = "barn"')


def record(file: str, block: str, shape):
    return read_record(CardFile(Path(file)), LAYOUT.blocks[block], shape)


@pytest.mark.slow
def test_files_are_flashed_and_provisioned_without_posix_calls() -> None:
    commands = (
        "flash image card.img --provision barn.toml",
        "provision card.img barn.toml --time-zone Asia/Tokyo",
    )
    subprocess.run([sys.executable, "-c", WITHOUT_POSIX, *commands], check=True)
    assert record("card.img", "provisioning", Provisioning).time_zone == "Asia/Tokyo"
    assert "key.pem" in record("card.img", "credentials", Credentials).files
    # Raspberry Pi Imager refuses an image whose size is not aligned.
    assert Path("card.img").stat().st_size % 2**20 == 0


def test_a_lock_without_fcntl_excludes_others_until_it_is_released(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(durable, "IS_POSIX", False)
    for _ in range(2):
        with (
            durable.locked(tmp_path),
            pytest.raises(OSError, match="another command"),
            durable.locked(tmp_path),
        ):
            pass


def test_a_disk_on_another_system_is_refused_with_the_way_through_imager(tmp_path: Path) -> None:
    with pytest.raises(Failure, match="Raspberry Pi Imager"):
        examine(tmp_path / "dev/rdisk4", tmp_path)


def test_a_broker_is_not_lost_in_silence() -> None:
    output = run("flash", "image", "card.img", "--provision", "barn.toml").output
    assert "version 1 has no MQTT broker" in output
    assert "barn:1883" in output
    assert "correct horse" not in output
    assert "would lose its MQTT broker" in run("provision", "card.img").output
    assert "version 1 has no MQTT broker" in run("provision", "card.img", "barn.toml").output


@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("dd"), reason="install GNU coreutils")
def test_the_manual_moves_a_boards_identity_to_a_new_card() -> None:
    section = (DOCS / "operate/cards.md").read_text().partition("## Replace a worn card")[2]
    assert f"offset={LAYOUT.data.offset}" in section
    run("flash", "image", "old.img", "--provision", "barn.toml")
    run("flash", "image", "new.img")
    # A board erases this block on its first boot.
    erase(CardFile(Path("new.img")), LAYOUT.blocks["first-boot"])
    subprocess.run(re.findall(r"sudo (dd .*)", section)[0].replace("/dev/sdY", "new.img").split(), check=True)
    assert record("new.img", "provisioning", Provisioning) == record("old.img", "provisioning", Provisioning)
    assert "keeps its events, its identity and its tokens" in run("provision", "new.img", "barn.toml").output
