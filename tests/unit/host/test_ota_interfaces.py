"""Tests that a firmware update never silently disables a hardware interface on the board's GPIO header."""

from __future__ import annotations

from pathlib import Path

import click
import pytest
from msgspec.structs import replace

from shoal.firmware.device import DeviceStatus
from shoal.firmware.status import SystemStatus
from shoal.firmware.update import Firmware, UpdateStatus
from shoal_host.ota.board import Board
from shoal_host.ota.bundles import BundleFile
from shoal_host.ota.goals import Goal
from shoal_host.terminal.exits import USAGE, Failure
from tests.support.fixtures.cli import run
from tests.support.fixtures.firmware import RELEASE
from tests.unit.host.ota_fakes import pushed_to, releases_built

OLD, NEW = Firmware("1", 3), Firmware("2", 3)


def board(name: str, *interfaces: str, boot_id: str = "first") -> DeviceStatus:
    release = replace(RELEASE, interfaces=interfaces)
    system = SystemStatus(name, release, "A", boot_id, "ok", True, False, (), {}, ())
    return DeviceStatus(system, "3.13", None, UpdateStatus("idle", OLD, None, None, ()))


def bundle(*interfaces: str) -> BundleFile:
    return BundleFile(Path("2.raucb"), "0" * 64, RELEASE.compatible, NEW, "3.13", interfaces)


def test_an_image_records_its_optional_interfaces_in_a_fixed_order(tmp_path, monkeypatch) -> None:
    built = releases_built(monkeypatch, tmp_path)
    run("image", "build", "--board=rpi4", *(f"--enable={name}" for name in ("spi", "i2c", "1-wire", "spi")))
    assert [each.interfaces for each in built] == [("1-wire", "spi")]


def test_a_rollout_names_every_board_that_would_lose_an_interface() -> None:
    boards = [board("barn", "1-wire", "spi"), board("shed"), board("well", "pwm")]
    with pytest.raises(Failure, match=r"off 1-wire on barn.*off pwm on well.*--enable 1-wire --enable pwm"):
        Goal([bundle("spi")], None, force=True, ignore_app=True).preflight(boards)
    with pytest.raises(Failure, match=r"with --disable pwm$"):
        Goal([bundle("spi")], None, force=False, disable=["1-wire"]).preflight(boards)
    Goal([bundle("spi")], None, force=False, disable=["1-wire", "pwm"]).preflight(boards)
    Goal([bundle("1-wire", "pwm", "serial", "spi")], None, force=False).preflight(boards)


@pytest.mark.parametrize(("options", "exit_code"), [((), USAGE), (("--disable", "1-wire"), 0)])
def test_a_push_installs_only_if_the_loss_is_intended(options, exit_code, monkeypatch) -> None:
    installed = pushed_to(monkeypatch, board("barn", "1-wire"), bundle()).installed
    result = run("ota", "push", __file__, "--no-reboot", *options)
    assert (result.exit_code, bool(installed)) == (exit_code, exit_code == 0), result.output


async def test_a_rollback_that_turns_an_interface_off_says_so(capsys) -> None:
    class FakeDevice:
        async def change(self, *_arguments, **_query) -> None:
            pass

        async def status(self) -> DeviceStatus:
            return board("barn", "spi", boot_id="second")

    with click.Context(click.Command("ota")):
        await Board(board("barn", "1-wire", "spi"), FakeDevice()).restart("/rollback", OLD)
    assert (
        "barn: warning: this firmware version has turned off these interfaces: 1-wire\n"
        in capsys.readouterr().err
    )
