"""Tests that growing and formatting the data partition survives a power cut at any step."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from shoal.firmware.blocks import CardFile
from shoal.firmware.layout import SECTOR
from shoal_device.init.data_partition import format_once, mount
from shoal_host.image.card_image import assemble
from shoal_host.image.generated import FILLED_PARTITIONS
from shoal_host.image.programs import run
from tests.support.fixtures.firmware import LAYOUT, RELEASE, PowerCut

SIZE = 8 * 2**30


class FakeBoard(CardFile):
    """A fake SD card and kernel. It simulates a power cut after `steps` operations (writes or commands)."""

    def __init__(self, path: Path, steps: int = 99, exit_code: int = 0) -> None:
        super().__init__(path)
        self.steps, self.exit_code, self.commands, self.partition_size = steps, exit_code, [], 0

    def step(self) -> None:
        self.steps -= 1
        if self.steps < 0:
            raise PowerCut

    def write(self, offset, content):
        self.step()
        super().write(offset, content)

    def run(self, *command):
        self.step()
        self.commands.append(command)
        return self.exit_code

    def resize_partition(self, partition, size):
        self.partition_size = size

    def boot(self) -> bool:
        return format_once(self, self.size(), LAYOUT, self)


@pytest.fixture
def card(tmp_path: Path) -> Path:
    (tmp_path / "content").write_text("content")
    assemble(LAYOUT, RELEASE, dict.fromkeys(FILLED_PARTITIONS, tmp_path / "content"), tmp_path / "card")
    os.truncate(tmp_path / "card", SIZE + 3 * SECTOR)
    return tmp_path / "card"


@pytest.mark.parametrize("steps", range(4))
def test_a_first_boot_is_repeated_only_if_it_was_interrupted(card: Path, steps: int) -> None:
    with pytest.raises(PowerCut):
        FakeBoard(card, steps).boot()
    assert "No errors detected" in run("sfdisk", "--verify", card)
    board = FakeBoard(card)
    assert board.boot()
    last = json.loads(run("sfdisk", "--json", card))["partitiontable"]["partitions"][-1]
    assert last["size"] * SECTOR == board.partition_size == SIZE - LAYOUT.data.offset
    assert "No errors detected" in run("sfdisk", "--verify", card)
    assert not FakeBoard(card, steps=0).boot()


def test_formatting_that_failed_is_tried_again(card: Path) -> None:
    with pytest.raises(OSError, match="mke2fs failed"):
        FakeBoard(card, exit_code=1).boot()
    assert FakeBoard(card).boot()


def test_nothing_is_written_to_a_card_that_is_too_small_or_has_a_damaged_table(card: Path) -> None:
    CardFile(card).write(510, b"\0")
    with pytest.raises(OSError, match="table is damaged"):
        FakeBoard(card, steps=0).boot()
    os.truncate(card, LAYOUT.size - SECTOR)
    with pytest.raises(OSError, match="smaller than its image"):
        FakeBoard(card, steps=0).boot()


def test_a_file_system_that_cannot_be_repaired_is_mounted_read_only(card: Path) -> None:
    board = FakeBoard(card, exit_code=4)
    mount(LAYOUT.data, Path("/data"), board)
    assert [command[-1].split(",")[0] for command in board.commands if command[0] == "mount"] == ["ro"]
