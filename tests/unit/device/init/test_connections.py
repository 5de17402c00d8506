"""Tests which network interfaces a board reports as missing or not connected."""

from __future__ import annotations

import fcntl
import shutil
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.firmware.provisioning import Provisioning, StaticAddress, Wifi
from shoal.observe.released_texts import of_text
from shoal_device.init import supervision
from shoal_device.init.problems import Problems
from shoal_device.init.supervision import NETWORK_GRACE_S, Supervision
from tests.support.fixtures.board_files import board_paths
from tests.support.fixtures.firmware import RELEASE

WIFI = Wifi("barn", "DE")
BOOT_S = 1000
LATE_S = NETWORK_GRACE_S + 1


class Board:
    """Init's loop on a board whose interfaces have an address whenever their state is `up`."""

    def __init__(self, root: Path, settings: Provisioning) -> None:
        self.console: list[str] = []
        self._root, self._problems = root, Problems(self.console.append)
        boot = SimpleNamespace(paths=board_paths(root), settings=settings, problems=self._problems)
        vars(boot).update(log=self.console.append, client=None, release=RELEASE, slot="A", notes=None)
        self.loop = Supervision(boot)

    def problems(self, after_s: float, **states: str) -> list[str]:
        shutil.rmtree(self._root / "sys", ignore_errors=True)
        for name, state in states.items():
            (self._root / f"sys/class/net/{name}/device").mkdir(parents=True)
            (self._root / f"sys/class/net/{name}/operstate").write_text(f"{state}\n")
        self.loop._check_network(BOOT_S + after_s)
        found = [of_text("board", "warning", each) for each in self._problems.all()]
        assert all(each.remedy for each in found)
        return [each.what for each in found]


@pytest.fixture
def board(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Board]]:
    monkeypatch.setattr(fcntl, "ioctl", lambda *_: bytes(20) + socket.inet_aton("192.0.2.7"))
    monkeypatch.setattr(supervision, "time", SimpleNamespace(monotonic=lambda: BOOT_S))
    monkeypatch.setattr(supervision, "os", SimpleNamespace(chown=lambda *_: None))
    monkeypatch.chdir(tmp_path)  # the path of a Unix socket must be short
    made: list[Board] = []

    def make(wifi: Wifi | None = None, static: str | None = None) -> Board:
        address = None if static is None else StaticAddress(static, "192.0.2.7/24")
        made.append(Board(Path(), Provisioning("barn", wifi=wifi, static=address)))
        return made[-1]

    yield make
    for each in made:
        each.loop._notifications.close()
        each.loop._selector.close()


@pytest.mark.parametrize(
    ("wifi", "static", "states", "expected"),
    [
        (None, None, {"eth0": "up", "wlan0": "down", "eth1": "down"}, []),
        (None, None, {"eth0": "down", "wlan0": "down"}, ["The board has no network"]),
        (WIFI, None, {"eth0": "down", "wlan0": "up"}, []),
        (WIFI, None, {"wlan0": "down", "wlan1": "up"}, []),
        (WIFI, None, {}, ["The Wi-Fi interface is missing"]),
        (WIFI, None, {"eth0": "up"}, ["The Wi-Fi interface is missing"]),
        (WIFI, None, {"eth0": "up", "wlan0": "dormant"}, ["The Wi-Fi interface is not connected"]),
        (WIFI, "wlan0", {"eth0": "up"}, ["The interface wlan0 is missing"]),
        (WIFI, "wlan1", {"wlan0": "up", "wlan1": "down"}, ["The interface wlan1 is not connected"]),
        (WIFI, "eth0", {"eth0": "down", "wlan0": "up"}, ["The interface eth0 is not connected"]),
        (WIFI, "eth0", {}, ["The interface eth0 is missing", "The Wi-Fi interface is missing"]),
        (None, "eth1", {"eth0": "up", "eth10": "up"}, ["The interface eth1 is missing"]),
    ],
)
def test_only_provisioned_interfaces_are_reported_and_not_while_the_board_boots(
    board, wifi, static, states, expected
):
    made = board(wifi, static)
    assert made.problems(NETWORK_GRACE_S, **states) == []
    assert made.problems(LATE_S, **states) == expected


def test_a_problem_is_printed_once_and_ends_when_the_interface_connects(board):
    made = board(WIFI)
    for after_s in (LATE_S, LATE_S + 1):
        assert made.problems(after_s, eth0="up", wlan0="dormant")
    assert sum("password" in line for line in made.console) == 1
    assert made.problems(LATE_S + 2, eth0="up", wlan0="up") == []


def test_a_lost_connection_is_reported_only_if_it_does_not_return_soon(board):
    made = board(WIFI)
    assert made.problems(500, eth0="up", wlan0="up") == []
    assert made.problems(500 + NETWORK_GRACE_S, eth0="up", wlan0="down") == []
    assert made.problems(500 + LATE_S, eth0="up", wlan0="down") == ["The Wi-Fi interface is not connected"]
