"""Tests for the device's flash log, on ordinary files. `log_checks` runs on both CPython and MicroPython."""

import errno
import itertools
import os
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal_host.mp.logs import records
from shoal_mp.log import Log
from tests.support.fixtures.micropython import call, needs_micropython
from tests.support.on_micropython import log_checks
from tests.support.on_micropython.log_checks import drain, payload, restore, snapshot, take
from tests.support.simulation.seeds import quick_first

SIZES = st.lists(st.integers(1, 60) | st.sampled_from([42, 90, 1024]), max_size=5)
STEPS = st.lists(SIZES | st.sampled_from(["take", "ack", "reopen"]), min_size=10, max_size=30)


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["cpython", pytest.param("micropython", marks=needs_micropython)])
def check(request):
    if request.param == "cpython":
        return lambda name, *arguments: getattr(log_checks, name)(*arguments)
    return lambda name, *arguments: call("log_checks", name, *arguments, cwd=".", heap="4m")


def filled(count=9):
    log = Log("log", segment_bytes=46)  # three records in a segment
    log.append([payload(seq) for seq in range(1, count + 1)])
    log.save()
    return log


@pytest.mark.slow
def test_truncation_at_any_byte_keeps_the_whole_records(check):
    assert check("truncations") == 47 * 4


@pytest.mark.slow
@pytest.mark.parametrize("step", quick_first([7, 1]))
def test_any_flipped_bit_costs_at_most_one_record(check, step):
    """A step of 7 bits is enough to damage every byte, and every bit position within a byte."""
    assert check("bit_flips", step) == sum(len(range(0, 8 * size, step)) for size in (46, 46, 24))


@pytest.mark.slow
def test_the_log_follows_its_model(check):
    cases = []

    @given(st.sampled_from(["drop_oldest", "refuse"]), STEPS)
    def explore(full, steps):
        with tempfile.TemporaryDirectory(dir=".") as directory:
            log_checks.follows_model(directory, full, steps)
        cases.append((full, steps))

    explore()  # Hypothesis generates the cases on CPython; the next line replays them on MicroPython
    assert check("all_follow_model", cases[:100]) >= 40


@pytest.mark.parametrize("mark", [3, 4, 9, 10, 2**32 - 1])
def test_a_contradicting_mark_gives_a_new_id_and_trims_nothing(mark):
    log = filled()
    log.acknowledge(*take(log)[1])
    old = log.id
    log.acknowledge(mark, 12345)
    reopened = Log("log")
    assert reopened.id == log.id != old == reopened.parent
    assert [seq for seq, _ in drain(log)] == [4, 5, 6, 7, 8, 9]


def test_a_segment_stays_until_its_last_record_is_acknowledged():
    log = filled(2)
    mark = take(log)[1]
    log.append([payload(3), payload(4)])
    log.acknowledge(*mark)
    assert [seq for seq, _ in drain(log)] == [3, 4]
    assert sorted(snapshot()) == ["4", "id"]


def test_a_mark_that_damage_makes_unverifiable_trims_nothing():
    log = filled()
    Path("log/4").write_bytes(bytes(46))
    log.acknowledge(5, 12345)
    assert [seq for seq, _ in drain(log)] == [1, 2, 3, 7, 8, 9]


def test_an_unreadable_segment_leaves_a_gap_and_blocks_nothing():
    log = filled()
    Path("log/4").unlink()
    Path("log/4").mkdir()
    assert [seq for seq, _ in drain(log)] == [1, 2, 3, 7, 8, 9]


@pytest.mark.parametrize("failing_call", range(9))
def test_one_read_error_at_any_point_loses_nothing(monkeypatch, failing_call):
    log_id, calls = filled().id, itertools.count()

    def flaky(function):
        def wrapper(*arguments):
            if next(calls) == failing_call:
                raise OSError(errno.EIO, "read error")
            return function(*arguments)

        return wrapper

    with monkeypatch.context() as patch:
        patch.setattr("builtins.open", flaky(open))
        patch.setattr("os.listdir", flaky(os.listdir))
        log = Log("log")
        delivered = drain(log)
    assert (len(delivered), log.last, log.id) == (9, 9, log_id)
    assert next(calls) > failing_call


def test_an_unreadable_directory_is_not_an_empty_log():
    Path("log").touch()
    with pytest.raises(NotADirectoryError):
        Log("log")


def test_a_newest_segment_that_was_unreadable_at_the_start_keeps_its_numbers():
    filled()
    Path("log/7").rename("kept")
    Path("log/7").mkdir()
    log = Log("log")
    log.append([b"new"])
    Path("log/7").rmdir()
    Path("kept").rename("log/7")
    assert [data for _, data in drain(log)] == [*map(payload, range(1, 10)), b"new"]


@pytest.mark.parametrize("damaged", [(1, 2), (3, 4, 5), (7, 8, 9)])
def test_adjacent_damaged_records_cost_no_others_and_keep_their_numbers(damaged):
    Log("log").append([payload(seq) for seq in range(1, 10)])
    for seq in damaged:
        Path("log/1").write_bytes(Path("log/1").read_bytes().replace(payload(seq), bytes(8)))
    log = Log("log")
    log.append([b"new"])
    *old, new = (seq for seq, _ in drain(log))
    assert old == [seq for seq in range(1, 10) if seq not in damaged]
    assert new > 9


def test_records_are_not_appended_behind_damage_that_was_found_while_sending():
    log = filled(2)
    Path("log/1").write_bytes(bytes(32))
    assert drain(log) == []
    log.append([b"new"])
    assert drain(log) == [(3, b"new")]


def test_what_a_failed_write_left_behind_is_never_sent():
    log = filled(1)
    Log("log").append([b"left behind"])
    log.append([b"new"])
    assert list(records("log")) == drain(log) == [(1, payload(1)), (2, b"new")]


def test_a_batch_outlives_the_segment_it_came_from():
    log = Log("log", 46, 2)
    log.append([payload(1)])
    mark = take(log)[1]
    data = log.batch()[3]
    log.append([payload(seq) for seq in range(2, 13)])
    assert data[6:] == payload(1)
    log.acknowledge(*mark)
    assert [seq for seq, _ in drain(log)] == [7, 8, 9, 10, 11, 12]


def test_reading_changes_nothing():
    filled()
    restore(snapshot(), [("id", b"bad"), ("7", b"torn"), ("notes.txt", b"")])
    before = snapshot()
    assert len(list(records("log"))) == 6
    assert list(records("missing")) == []
    assert snapshot() == before
    assert not Path("missing").exists()


def test_cpython_syncs_the_file_and_the_directory(monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(getattr(file, "name", "directory")))
    log = Log("log")
    log.append([b"a"])
    log.append([b"b"])
    assert synced == ["log/.tmp", "directory", "log/1"]


@pytest.mark.parametrize("settings", [{"segment_bytes": 4097}, {"segments": 1}, {"full": "drop"}])
def test_invalid_settings_are_refused(settings):
    with pytest.raises(ValueError, match="log settings"):
        Log("log", **settings)
