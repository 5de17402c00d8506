"""The health checks that decide whether a board is reset or stays up."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from shoal.firmware.status import ServiceStatus
from shoal_device.init.crash_notes import KEPT_NOTES, CrashNotes
from shoal_device.init.health import Heartbeat, StoreHealth
from shoal_device.init.problems import Problems
from shoal_device.logs import append_log
from tests.support.fixtures.firmware import RELEASE, board_paths

RUNNING = ServiceStatus(7, 1, None)


class Booted:
    """Simulates one boot of a board. The store counts as hung after 120 s without a heartbeat."""

    def __init__(self, root: Path, version: str = "1") -> None:
        self.paths = board_paths(root)
        self.logged: list[str] = []
        self.problems = Problems(self.logged.append)
        self.notes = CrashNotes(self.paths.system / "notes")
        self.notes.load()
        self.heartbeat = Heartbeat(120, 0)
        release = msgspec.structs.replace(RELEASE, version=version)
        self.health = StoreHealth(self.paths, release, "A", self.heartbeat, self.notes, self.problems)

    def check(self, uptime_s, store=RUNNING, data="ok"):
        return self.health.check(store, data, uptime_s, 0)

    def work(self, seconds: int) -> None:
        self.heartbeat.receive(b"READY=1\nSTATUS=answers", 0)
        for now_s in range(0, seconds + 1, 30):
            self.heartbeat.receive(b"WATCHDOG=1", now_s)
            assert self.check(now_s) == "none"

    def hang(self, after_s: int = 0, data="ok"):
        self.work(after_s)
        assert self.check(after_s + 119, data=data) == "none"
        return self.check(after_s + 121, data=data)


def test_a_hanging_store_resets_the_board_and_leaves_a_crash_note(tmp_path: Path) -> None:
    board = Booted(tmp_path)
    append_log(board.paths, "store", b"last words\n")
    assert board.hang(600) == "reset-board"
    (note,) = Booted(tmp_path).notes.notes
    assert "stopped responding" in note.reason
    assert (note.uptime_s, note.log) == (721, "last words\n")


def test_a_status_without_a_heartbeat_does_not_count(tmp_path: Path) -> None:
    board = Booted(tmp_path)
    board.work(0)
    board.heartbeat.receive(b"STATUS=the disk does not respond", 100)
    assert board.check(121) == "reset-board"
    assert "the disk does not respond" in board.notes.notes[0].reason


def test_after_three_resets_within_an_hour_the_board_stays_up_and_logs_why(tmp_path: Path) -> None:
    assert [Booted(tmp_path).hang(600) for _ in range(3)] == ["reset-board"] * 3
    board = Booted(tmp_path)
    assert board.hang() == "restart-store"
    assert board.check(122) == "none", "the restarted store gets time"
    assert board.health.repair
    (logged,) = board.logged
    assert "3 times within an hour" in logged
    assert "stopped responding" in logged


@pytest.mark.parametrize(("version", "works_s"), [("1", 3660), ("2", 0)])
def test_a_healthy_hour_or_another_version_ends_repair_mode(
    tmp_path: Path, version: str, works_s: int
) -> None:
    for _ in range(3):
        Booted(tmp_path).hang()
    board = Booted(tmp_path, version)
    assert board.hang(works_s) == "reset-board"
    assert board.problems.all() == ()


def test_infrequent_resets_continue_and_their_notes_are_limited(tmp_path: Path) -> None:
    assert {Booted(tmp_path).hang(2400) for _ in range(KEPT_NOTES + 2)} == {"reset-board"}
    assert len(Booted(tmp_path).notes.notes) == KEPT_NOTES


@pytest.mark.parametrize(
    ("data", "word"), [("full", "full"), ("read-only", "worn out"), ("missing", "e2fsck")]
)
def test_a_bad_card_is_reported_and_causes_no_reset(tmp_path: Path, data: str, word: str) -> None:
    board = Booted(tmp_path)
    assert board.hang(data=data) == "restart-store"
    assert word in board.logged[0]
    assert board.notes.notes == ()


def test_the_board_is_not_reset_if_the_crash_note_cannot_be_written(tmp_path: Path) -> None:
    board = Booted(tmp_path)
    (board.paths.system / "notes").mkdir()
    assert board.hang() == "restart-store"
    assert "cannot write its crash notes" in board.logged[0]


def test_a_store_that_never_starts_resets_the_board(tmp_path: Path) -> None:
    board, failed = Booted(tmp_path), ServiceStatus(None, 3, "exit code 1")
    assert [board.check(at_s, failed) for at_s in (10, 290, 310)] == ["none", "none", "reset-board"]
    assert "did not start (exit code 1)" in board.notes.notes[0].reason


def test_an_invalid_configuration_enters_repair_mode_without_a_reset(tmp_path: Path) -> None:
    board = Booted(tmp_path)
    append_log(board.paths, "store", b"shoald: node_id: is another one\n")
    assert board.check(999, ServiceStatus(None, 3, "exit code 2")) == "restart-store"
    assert board.health.repair
    assert "node_id: is another one" in board.logged[0]


def test_a_long_salvage_does_not_count_against_the_next_start_of_the_store(tmp_path: Path) -> None:
    board = Booted(tmp_path)
    assert board.check(3_600, store=None) == "none"
    assert board.check(3_601) == "none"
    assert board.check(4_000) == "reset-board"
