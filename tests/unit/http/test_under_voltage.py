"""Tests how a node notices and reports the under-voltage of a Raspberry Pi."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from queue import Queue

import msgspec
import pytest

from shoal.config import Config
from shoal.http import board_health
from shoal.http.board_health import PowerSupply, read_health
from shoal.observe.board_findings import of_board
from shoal.server import shoald

DAY_S = 86_400


class FakeMachine:
    """A hwmon class, and a clock that lets the watching thread take one reading at a time."""

    def __init__(self, root: Path) -> None:
        self.devices, self._root = root / "hwmon", root
        self.devices.mkdir()
        self.now_s = 0.0
        self._asleep: Queue[float] = Queue()
        self._wake = threading.Semaphore(0)

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self._asleep.put(seconds)
        assert self._wake.acquire(timeout=60)

    def wait_for_reading(self) -> None:
        assert self._asleep.get(timeout=60) < 2  # the driver clears its flag after two seconds

    def read_once_more(self) -> None:
        self._wake.release()
        self.wait_for_reading()

    def show(self, alarm: int, name: str = "rpi_volt", device: str = "hwmon1") -> None:
        if not (self.devices / device).exists():
            (self._root / device).mkdir()
            (self.devices / device).symlink_to(self._root / device)
        (self.devices / device / "name").write_text(f"{name}\n")
        (self.devices / device / "in0_lcrit_alarm").write_text(f"{alarm}\n")

    def remove_devices(self) -> None:
        for name in self.devices.glob("*/name"):
            name.unlink()
        for thread in watchers():
            self._wake.release()
            thread.join()

    def findings(self) -> list[tuple[str, str]]:
        health = msgspec.to_builtins(read_health(self.devices, 0))
        return [(each.kind, each.level) for each in of_board(health) if "voltage" in each.kind]


def watchers() -> list[threading.Thread]:
    return [each for each in threading.enumerate() if each.name == "shoal-supply" and each not in EARLIER]


EARLIER: list[threading.Thread] = []
FOUND = [("under-voltage", "warning")]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeMachine]:
    EARLIER[:] = threading.enumerate()  # the tests may run on a real Pi
    made = FakeMachine(tmp_path)
    monkeypatch.setattr(board_health, "time", made)
    monkeypatch.setattr(board_health, "SUPPLY", PowerSupply(made.devices))
    yield made
    made.remove_devices()


def test_a_machine_without_the_sensor_has_no_thread_and_no_finding(machine: FakeMachine):
    assert PowerSupply(machine.devices / "absent").watch() is None
    machine.show(1, "ina226")
    assert (machine.findings(), watchers()) == ([], [])


def test_a_dip_between_two_looks_is_a_finding_for_a_day(machine: FakeMachine):
    machine.show(1, "ina226", "hwmon0")
    machine.show(0)
    assert machine.findings() == []
    machine.wait_for_reading()
    for alarm in (1, 0):
        machine.show(alarm)
        machine.read_once_more()
    for machine.now_s in (0, 10, DAY_S - 1):
        assert machine.findings() == FOUND
    machine.now_s = DAY_S
    assert machine.findings() == []
    assert len(watchers()) == 1


def test_a_sensor_that_comes_late_or_returns_is_watched(machine: FakeMachine):
    assert machine.findings() == []
    for _ in range(2):
        machine.show(1)
        assert machine.findings() == FOUND
        machine.wait_for_reading()
        machine.remove_devices()
        assert machine.findings() == FOUND


def test_a_node_watches_before_anybody_asks(machine: FakeMachine, monkeypatch: pytest.MonkeyPatch):
    def stop(_config: Config) -> None:
        raise InterruptedError

    monkeypatch.setattr(shoald, "SUPPLY", board_health.SUPPLY)
    monkeypatch.setattr(shoald, "limit_heap", lambda: None)
    monkeypatch.setattr(shoald, "configure_logging", stop)
    machine.show(0)
    with pytest.raises(InterruptedError):
        shoald.run(Config())
    machine.wait_for_reading()
