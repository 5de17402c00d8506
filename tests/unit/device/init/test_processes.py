"""Tests that init supervises its child processes, using real processes and a fake clock."""

from __future__ import annotations

import selectors
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal_device.init.processes import STOP_S, Processes, Service
from shoal_device.logs import LOG_BYTES, log_tail
from tests.support.fixtures.firmware import board_paths


class Supervised:
    def __init__(self, root: Path) -> None:
        self.paths = board_paths(root)
        self.selector = selectors.DefaultSelector()
        self.processes = Processes(self.paths, self.selector)

    def run(self, script: str | None, now_s: float, until) -> None:
        wanted = {} if script is None else {"app": Service(("sh", "-c", script))}
        self.processes.reconcile(wanted, now_s)
        while not until():
            for key, _ in self.selector.select(0.005):
                key.data()
            self.processes.reconcile(wanted, now_s)

    def log(self) -> str:
        return log_tail(self.paths, "app")

    def all_ended(self) -> bool:
        return not self.selector.get_map() and all(
            each.pid is None for each in self.processes.status().values()
        )


@pytest.fixture
def supervised(tmp_path: Path) -> Iterator[Supervised]:
    instance = Supervised(tmp_path)
    with instance.selector:
        yield instance
        instance.run(None, 10**6, instance.all_ended)


def test_a_program_that_fails_is_restarted_less_and_less_often(supervised: Supervised) -> None:
    starts = []
    for now_s in range(9):
        supervised.run("exit 3", now_s, supervised.all_ended)
        starts.append(supervised.processes.status()["app"].starts)
    assert starts == [1, 2, 2, 3, 3, 3, 3, 4, 4]
    assert supervised.log().count("app ended (exit code 3)") == 4


def test_a_changed_program_starts_after_the_old_one_was_killed(supervised: Supervised) -> None:
    supervised.run("trap '' TERM; echo old; sleep 999", 0, lambda: "old" in supervised.log())
    supervised.run("echo new", 1, lambda: True)
    supervised.run("echo new", 1 + STOP_S, lambda: "new" in supervised.log())
    assert supervised.log().startswith("old\nshoal: app ended (signal 9)\n")


def test_children_end_with_their_program(supervised: Supervised) -> None:
    # If the background `sleep` were not killed, it would keep the program's output pipe open.
    supervised.run("sleep 999 & exit 0", 0, supervised.all_ended)
    assert supervised.processes.status()["app"].last_exit == "exit code 0"


def test_the_log_is_limited(supervised: Supervised) -> None:
    supervised.run("seq 300000", 0, supervised.all_ended)
    assert "300000\n" in supervised.log()
    assert sum(file.stat().st_size for file in (supervised.paths.run / "log").iterdir()) < 3 * LOG_BYTES


def test_a_program_that_cannot_be_started_is_reported(supervised: Supervised) -> None:
    supervised.processes.reconcile({"app": Service(("/no/such/program",))}, 0)
    assert "cannot be started" in supervised.log()
