"""Tests the Raspberry Pi tryboot slot selector on a FAT file system that is created and read with mtools."""

from __future__ import annotations

from contextlib import suppress

import pytest

from shoal.firmware.blocks import CardFile
from shoal.firmware.layout import MIB, SECTOR
from shoal_device.slots.tryboot import TrybootSelector, autoboot_file
from shoal_host.image.card_image import make_fat
from shoal_host.image.programs import run
from shoal_host.image.sources import card_layout

LAYOUT = card_layout()
START = LAYOUT.partitions["bootloader"].offset


@pytest.fixture
def card(tmp_path) -> CardFile:
    (tmp_path / "a file before it").write_bytes(b"x" * 5000)
    (tmp_path / "autoboot.txt").write_bytes(autoboot_file(LAYOUT, "A", "A"))
    make_fat(tmp_path, tmp_path / "fat", 1_700_000_000)
    card = CardFile(tmp_path / "card")
    card.path.touch()
    card.write(START, (tmp_path / "fat").read_bytes())
    return card


def test_each_step_of_an_update_changes_one_byte_so_that_a_partial_write_is_old_or_new(card):
    selector = TrybootSelector(card, LAYOUT)
    for step, slot, ordinary, tried in [
        (selector.try_once, "B", 2, 3),
        (selector.disable, "B", 2, 2),
        (selector.try_once, "B", 2, 3),
        (selector.confirm, "B", 3, 3),
        (selector.try_once, "A", 3, 2),
        (selector.confirm, "A", 2, 2),
    ]:
        before = card.read(START, MIB)
        assert step(slot) == ("0 tryboot" if step == selector.try_once else None)
        assert run("mtype", "-i", f"{card.path}@@{START}", "::autoboot.txt") == (
            f"[all]\ntryboot_a_b=1\nboot_partition={ordinary}\n[tryboot]\nboot_partition={tried}\n"
        )
        assert LAYOUT.boot(selector.preferred()).number == ordinary
        assert sum(old != new for old, new in zip(before, card.read(START, MIB), strict=True)) == 1


def test_the_preferred_slot_cannot_be_disabled(card):
    with pytest.raises(ValueError, match="preferred"):
        TrybootSelector(card, LAYOUT).disable("A")


def test_damaged_content_is_reported_and_confirming_repairs_it(card):
    card.write(START + card.read(START, MIB).index(b"[all]"), bytes(SECTOR))
    selector = TrybootSelector(card, LAYOUT)
    with pytest.raises(OSError, match="damaged"):
        selector.try_once("B")
    selector.confirm("B")
    assert selector.preferred() == "B"


def test_a_deleted_file_is_reported(card):
    run("mdel", "-i", f"{card.path}@@{START}", "::autoboot.txt")
    with pytest.raises(OSError, match="missing"):
        TrybootSelector(card, LAYOUT).confirm("B")


def test_damaged_structures_give_the_right_slot_or_an_os_error(card):
    entry = START + card.read(START, MIB).index(b"AUTOBOOTTXT")
    for offset in (*range(START + 11, START + 24), *range(entry + 26, entry + 32)):
        original = card.read(offset, 1)
        for value in (b"\0", b"\1", b"\xff", original):
            card.write(offset, value)
            with suppress(OSError):
                assert TrybootSelector(card, LAYOUT).preferred() == "A"
