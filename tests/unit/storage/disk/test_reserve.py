"""Tests for the file that reserves disk space. It is allocated fully or not at all, and only if there is room."""

from __future__ import annotations

import errno
import threading

import apsw
import pytest

from shoal.storage.disk.free_space import Reserve, is_disk_full
from tests.support.fixtures.nodes import FailingFiles

SIZE = 64 * 1024


def test_the_reserve_allocates_real_blocks_and_releases_them(tmp_path):
    reserve = Reserve(FailingFiles(), tmp_path, SIZE)
    assert not reserve.held
    assert reserve.hold()
    assert reserve.hold()
    assert (tmp_path / "reserve").stat().st_blocks * 512 >= SIZE
    reserve.release()
    reserve.release()
    assert not (tmp_path / "reserve").exists()


def test_the_reserve_is_not_allocated_if_it_would_fill_the_disk(tmp_path):
    files = FailingFiles()
    files.free = SIZE + SIZE // 2 - 1
    assert not Reserve(files, tmp_path, SIZE).hold()
    files.free += 1
    assert Reserve(files, tmp_path, SIZE).hold()


def test_a_reserve_of_zero_bytes_is_never_held(tmp_path):
    reserve = Reserve(FailingFiles(), tmp_path, 0)
    assert not reserve.hold()
    reserve.release()


def test_a_failed_allocation_leaves_no_partial_file(tmp_path):
    reserve = Reserve(FailingFiles(at=1, only="allocate"), tmp_path, SIZE)
    assert not reserve.hold()
    assert not (tmp_path / "reserve").exists()
    assert reserve.hold()


def test_other_errors_are_raised(tmp_path):
    with pytest.raises(OSError, match="Input/output"):
        Reserve(FailingFiles(at=1, only="allocate", code=errno.EIO), tmp_path, SIZE).hold()


def test_two_threads_can_release_the_reserve_at_once(tmp_path):
    """The writer and the journal may find the disk full at the same time."""
    reserve, together, failures = Reserve(FailingFiles(), tmp_path, SIZE), threading.Barrier(2), []

    def release():
        for _ in range(200):
            together.wait()
            try:
                reserve.release()
            except OSError as error:
                failures.append(error)
            together.wait()
            reserve.hold()

    threads = [threading.Thread(target=release) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_a_quota_that_is_used_up_is_a_full_disk(tmp_path, code):
    assert not Reserve(FailingFiles(at=1, only="allocate", code=code), tmp_path, SIZE).hold()
    assert is_disk_full(OSError(code, "no room"))


def test_an_exceeded_quota_is_detected_from_the_errno_of_the_sqlite_connection():
    class Connection:
        def __init__(self, code):
            self.system_errno = code

    error = apsw.IOError()
    error.extendedresult = apsw.SQLITE_IOERR_WRITE
    assert is_disk_full(error, [Connection(0), Connection(errno.EDQUOT)])
    assert not is_disk_full(error, [Connection(errno.EIO)])


@pytest.mark.parametrize("size", [0, SIZE // 2])
def test_a_short_file_from_a_power_cut_or_an_earlier_setting_gets_its_full_size(tmp_path, size):
    (tmp_path / "reserve").write_bytes(bytes(size))
    assert Reserve(FailingFiles(), tmp_path, SIZE).hold()
    assert (tmp_path / "reserve").stat().st_size == SIZE
