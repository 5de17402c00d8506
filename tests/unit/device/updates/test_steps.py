"""Tests that firmware updates survive a power cut at any write, and two power cuts at any two writes."""

from __future__ import annotations

from contextlib import suppress
from itertools import count, product

import pytest
from msgspec.structs import replace

from shoal.errors import AlreadyExists, InvalidRequest, NotFound
from shoal.firmware.environment import decode_environment, encode_environment
from shoal.firmware.status import CrashNote, SystemStatus
from shoal.firmware.update import Firmware
from shoal_device.slots.u_boot import UBootSelector
from shoal_device.updates.record import Connectivity, FailedCheck, UpdateRecord
from shoal_device.updates.steps import UpdateSteps
from tests.support.fakes.fake_engine import FakeEngine
from tests.support.fixtures.firmware import LAYOUT, RELEASE, MemoryCard, PowerCut

COPIES = [LAYOUT.blocks["environment"], LAYOUT.blocks["environment-copy"]]


class SimulatedBoard:
    """A fake board that starts with firmware version 1 on its card, and imitates the boot script.

    A firmware bundle's version also serves as its hash.
    """

    def __init__(self) -> None:
        self.card, self.record, self.crashes, self.boots = MemoryCard(), UpdateRecord(), (), count()
        self.engine = FakeEngine(self.card, LAYOUT, {})
        self.engine.flash("1", "A")
        self.confirmed = {"1"}
        self.write_order("A", COPIES)
        self.boot()

    def write_order(self, order: str, copies) -> None:
        for block in copies:
            self.card.write(block.offset, encode_environment({"BOOT_ORDER": order}, block.size))

    def save(self, record: UpdateRecord) -> None:
        """Saves the record atomically. The two empty writes are points at which the test can cut the power."""
        self.card.write(LAYOUT.data.offset, b"")
        self.record = record
        self.card.write(LAYOUT.data.offset, b"")

    def boot(self) -> str:
        first, copy = (decode_environment(self.card.read(block.offset, block.size)) for block in COPIES)
        variables = first or copy
        assert variables is not None, "both copies of the environment are damaged"
        order = variables["BOOT_ORDER"].split()
        assert {self.engine.version_in(slot) for slot in order} <= self.confirmed
        if "BOOT_TRY" in variables:
            self.write_order(variables["BOOT_ORDER"], COPIES[::-1] if first else COPIES)
        self.slot = variables.get("BOOT_TRY", order[0])
        version = self.engine.version_in(self.slot)
        assert version is not None, "a slot that is partly written boots"
        release, boot_id = replace(RELEASE, version=version), str(next(self.boots))
        system = SystemStatus("a", release, self.slot, boot_id, "ok", True, False, (), {}, self.crashes)
        self.steps = UpdateSteps(system, UBootSelector(self.card, LAYOUT), self.record, self.save)
        self.steps.recover()
        assert self.steps.status().running.version == version
        assert all(self.engine.version_in(slot) == each.version for slot, each in self.record.working.items())
        return version

    def install(self, version: str) -> None:
        self.steps.write(
            self.steps.begin(Firmware(version, 2, version)), lambda slot: self.engine.flash(version, slot)
        )

    def restart(self) -> str:
        self.steps.prepare_restart(Connectivity())
        return self.boot()

    def conclude(self) -> None:
        """Confirm or reject the newly booted version, as the health check after an update would."""
        version = self.steps.status().running.version
        if self.steps.on_trial and version == "broken":
            self.steps.record_failed_trial(FailedCheck("It is broken.", own_fault=True))
            self.boot()
        elif self.steps.on_trial:
            self.confirmed.add(version)
            self.steps.confirm()

    def update(self, version: str) -> None:
        self.install(version)
        assert self.restart() == version
        self.conclude()

    def run_all_updates(self) -> None:
        self.boot()
        self.conclude()
        for version in ("2", "broken", "3"):
            self.update(version)
        self.steps.choose_previous()
        self.restart()
        self.conclude()


def count_writes() -> int:
    board = SimulatedBoard()
    board.card.writes_left = 1000
    board.run_all_updates()
    return 1000 - board.card.writes_left


@pytest.mark.parametrize("second_cuts", [2, pytest.param(None, marks=pytest.mark.soak)])
def test_the_power_may_be_cut_at_every_write_and_then_again(second_cuts: int | None) -> None:
    writes = range(count_writes())
    assert len(writes) > 50
    for cuts in product(writes, writes[:second_cuts]):
        board = SimulatedBoard()
        for board.card.writes_left in cuts:
            with suppress(PowerCut):
                board.run_all_updates()
                pytest.fail(f"the power was not cut at {cuts}")
        board.run_all_updates()
        assert (board.boot(), board.steps.status().phase) == ("2", "idle")
        assert set(board.record.banned) == {"broken"}


def test_the_old_version_shows_why_the_new_one_crashed_and_refuses_it() -> None:
    board = SimulatedBoard()
    board.install("2")
    board.restart()
    board.crashes = (CrashNote("The store ended.", "2", "B", 0, 9, "Traceback"),)
    assert board.boot() == "1"
    (failure,) = board.steps.status().failures
    assert (failure.reason, failure.log, failure.booted) == ("The store ended.", "Traceback", True)
    with pytest.raises(InvalidRequest, match="The store ended"):
        board.steps.admit("2", force=False)
    board.steps.admit("2", force=True)
    board.update("2")
    assert board.record.banned == ()
    with pytest.raises(AlreadyExists):
        board.steps.admit("2", force=False)


def test_a_version_that_crashes_without_a_note_is_banned_the_third_time() -> None:
    board = SimulatedBoard()
    board.crashes = (CrashNote("This is from an earlier version.", "0", "B", 0, 9),)
    board.boot()
    for _ in range(3):
        board.install("2")
        assert (board.restart(), board.boot()) == ("2", "1")
    assert [failure.banned for failure in board.record.failures] == [False, False, True]


def test_an_installed_version_stays_pending_across_power_cuts() -> None:
    board = SimulatedBoard()
    board.install("2")
    assert (board.boot(), board.steps.status().phase, board.restart()) == ("1", "installed", "2")
    with pytest.raises(InvalidRequest, match="not confirmed yet"):
        board.steps.admit("3", force=True)


def test_a_slot_that_cannot_be_written_is_neither_tried_nor_rolled_back_to() -> None:
    def fail(slot: str) -> None:
        raise OSError("I/O error")

    board = SimulatedBoard()
    board.update("2")
    assert not board.steps.write(board.steps.begin(Firmware("3", 2, "3")), fail)
    assert "I/O error" in board.record.failures[0].reason
    with pytest.raises(NotFound):
        board.steps.choose_previous()
    assert board.restart() == "2"


def test_a_crash_on_a_full_card_allows_another_try() -> None:
    board = SimulatedBoard()
    board.install("2")
    board.restart()
    board.crashes = (CrashNote("The store ended.", "2", "B", 0, 9, data="full"),)
    assert (board.boot(), board.record.banned) == ("1", ())
