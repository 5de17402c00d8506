"""Tests that flashing refuses disks that are unsafe to overwrite, and detects failing or counterfeit cards."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal_host.cards.disks import find_disk, writable_disks
from shoal_host.cards.targets import examine
from shoal_host.cards.writing import write_card
from shoal_host.terminal.exits import Failure
from tests.support.fixtures.firmware import MemoryCard

SDA, MOUNTS = "sys/block/sda/", "proc/self/mountinfo"
PIECES = {0: b"n" * 510 + b"\x55\xaa", 2**20: b"x" * 8192, 2**21: bytes(8192)}


def put(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    disk = {
        "dev": "8:0",
        "size": "4000000",
        "removable": "1",
        "queue/logical_block_size": "512",
        "sda1/dev": "8:1",
        "sda1/partition": "1",
        "device/model": "Reader",
        "device/serial": "7",
    }
    put(
        tmp_path, {SDA + name: text for name, text in disk.items()} | {MOUNTS: "", "sys/block/dm-0/size": "9"}
    )
    (tmp_path / "sys/dev/block").mkdir(parents=True)
    for minor, name in enumerate(("sda", "sda/sda1", "dm-0")):
        (tmp_path / f"sys/dev/block/8:{minor}").symlink_to(f"../../block/{name}")
    return tmp_path


@pytest.mark.parametrize(
    ("file", "text", "reason"),
    [
        (MOUNTS, "1 1 8:1 / / rw - ext4 /dev/root rw", "system"),
        (MOUNTS, "1 1 0:33 / /mnt rw - btrfs /dev/sda1 rw", "mounted at /mnt"),
        ("proc/swaps", "/dev/sda1 partition", "swap"),
        (SDA + "sda1/holders/dm-0", "", "LVM"),
        ("sys/block/loop0/loop/backing_file", "/dev/sda", "loop"),
        (SDA + "ro", "1", "write-protected"),
        (SDA + "size", "0", "no card"),
        (SDA + "queue/logical_block_size", "4096", "sectors"),
    ],
)
def test_a_dangerous_disk_is_refused(root: Path, file: str, text: str, reason: str) -> None:
    assert list(map(str, writable_disks(root))) == ["/dev/sda (Reader, serial 7, 2.0 GB)"]
    put(root, {file: text})
    assert reason in str(find_disk(root, os.makedev(8, 0)).refusal)
    assert writable_disks(root) == []


def test_only_whole_disks_that_exist_are_written(root: Path) -> None:
    assert all("whole disk" in str(find_disk(root, os.makedev(8, minor)).refusal) for minor in (1, 2))
    with pytest.raises(Failure, match="no disk"):
        examine(root / "dev/sdz", root)


class BadCard(MemoryCard):
    def __init__(self, bytes_left: int = 2**40, place=lambda offset: offset) -> None:
        super().__init__()
        self.bytes_left, self.place = bytes_left, place
        self.sectors[0] = b"o" * 510 + b"\x55\xaa"

    def size(self) -> int:
        return 2**33

    def read(self, offset: int, size: int) -> bytes:
        self.bytes_left -= size
        self.sync()
        return super().read(self.place(offset), size)

    def write(self, offset: int, content: bytes) -> None:
        super().write(self.place(offset), content[: self.bytes_left])
        self.bytes_left -= len(content)
        self.sync()

    def sync(self) -> None:
        if self.bytes_left < 0:
            raise OSError(errno.ENODEV, "No such device")


@given(st.floats(0, 1))
def test_a_card_that_vanishes_at_any_byte_is_complete_or_not_bootable(share: float) -> None:
    good = BadCard()
    write_card(good, PIECES, b"nonce", lambda _: None)
    card = BadCard(1 + int(share * (2**40 - good.bytes_left - 2)))
    with pytest.raises(Failure, match="removed"):
        write_card(card, PIECES, b"nonce", lambda _: None)
    assert card.sectors == good.sectors or not card.sectors[0].endswith(b"\x55\xaa")


@pytest.mark.parametrize(
    "place",
    [lambda at: at % 2**31, lambda at: min(at, 7 * 10**9), lambda at: 2**20 + 512 if at == 2**21 else at],
)
def test_a_card_that_loses_data_is_detected(place) -> None:
    with pytest.raises(Failure, match="counterfeit"):
        write_card(BadCard(place=place), PIECES, b"nonce", lambda _: None)
