"""Tests how `shoal ota` handles the user's application on a board, including compiled packages and --ignore-app."""

from __future__ import annotations

import click
import pytest
from msgspec.structs import replace

from shoal.firmware.device import DeviceStatus
from shoal.firmware.status import ServiceStatus, SystemStatus
from shoal.firmware.update import Firmware, UpdateStatus
from shoal_host.ota import waiting
from shoal_host.ota.board import Board
from shoal_host.ota.preflight import check_packages
from shoal_host.ota.rollout import _app_began_to_fail
from shoal_host.terminal.exits import Failure
from tests.support.fixtures.cli import run
from tests.support.fixtures.firmware import RELEASE

OLD, NEW = Firmware("1", 2), Firmware("2", 3)
RUNNING, FAILING = ServiceStatus(7, 1, None), ServiceStatus(None, 9, "exit code 1")


@pytest.fixture(autouse=True)
def command(monkeypatch):
    monkeypatch.setattr(waiting, "POLL_S", 0)
    with click.Context(click.Command("ota")):
        yield


def board(name="barn", python="3.11", packages=None, app=RUNNING) -> DeviceStatus:
    system = SystemStatus(name, RELEASE, "A", "first", "ok", True, False, (), {"app": app}, ())
    return DeviceStatus(system, python, "0" * 64, UpdateStatus("idle", OLD, None, None, ()), packages)


def test_all_programs_that_a_new_python_would_stop_are_named_beforehand(capsys) -> None:
    boards = [board("barn", packages={"numpy": "3.11"}), board("shed", packages={"gpiod": "3.11"})]
    changes = [(each, NEW, "3.13") for each in boards]
    with pytest.raises(Failure, match=r"On barn, .*3\.11 to 3\.13.*numpy.*On shed, .*gpiod.*--ignore-app"):
        check_packages(changes, ignore_app=False)
    check_packages(changes, ignore_app=True)
    assert "gpiod. Run `shoal app push` again" in capsys.readouterr().err


def test_a_board_that_cannot_list_its_packages_gets_a_warning(capsys) -> None:
    check_packages([(board(), NEW, "3.13")], ignore_app=False)
    assert "barn: Python changes from 3.11 to 3.13, and this board cannot tell" in capsys.readouterr().err


def test_going_back_to_a_release_that_does_not_name_its_python_is_checked_too() -> None:
    with pytest.raises(Failure, match=r"from 3\.13 to 3\.11"):
        check_packages([(board(python="3.13", packages={"numpy": "3.13"}), OLD, None)], ignore_app=False)


@pytest.mark.parametrize(
    "status",
    [
        board(packages={}),
        board(packages={"numpy": "3.13"}),
        board(python="3.13"),
        replace(board(), app=None),
    ],
)
def test_nothing_is_said_if_no_package_is_affected(status, capsys) -> None:
    check_packages([(status, NEW, "3.13")], ignore_app=False)
    assert capsys.readouterr().err == ""


class FakeDevice:
    """A fake board that reports its new firmware as still on trial until the fifth status poll."""

    def __init__(self, *, app_required: bool) -> None:
        self.requests, self.polls, self.app_required = [], 0, app_required

    async def change(self, _method, path, **_query) -> None:
        self.requests.append(path)

    async def status(self) -> DeviceStatus:
        self.polls += 1
        required = self.app_required and "/ignore-app" not in self.requests
        update = UpdateStatus(
            "trying" if self.polls < 5 else "idle", NEW, None, OLD, (), app_required=required
        )
        return replace(board(), system=replace(board().system, boot_id="second"), update=update)


@pytest.mark.parametrize(
    ("app", "ignore_app", "app_required", "excused"),
    [
        (RUNNING, False, True, False),
        (RUNNING, True, True, True),
        (RUNNING, True, False, False),
        (FAILING, False, True, True),
        (ServiceStatus(None, 9, "exit code 0"), False, True, False),
    ],
)
async def test_the_new_version_is_told_when_the_program_does_not_count(
    app, ignore_app, app_required, excused
) -> None:
    device = FakeDevice(app_required=app_required)
    await Board(board(app=app), device, ignore_app=ignore_app).restart("/reboot", NEW)
    assert device.requests == ["/reboot", *["/ignore-app"] * excused]


def test_a_rollout_objects_only_to_a_program_that_begins_to_fail() -> None:
    assert _app_began_to_fail(board(), board(app=FAILING))
    assert not _app_began_to_fail(board(app=FAILING), board(app=FAILING))
    assert not _app_began_to_fail(board(), board(app=ServiceStatus(8, 2, "exit code 0")))


def test_ignore_app_is_refused_where_it_would_have_no_effect() -> None:
    result = run("ota", "push", __file__, "--no-reboot", "--ignore-app")
    assert (result.exit_code, "without --no-reboot" in result.output) == (2, True)
