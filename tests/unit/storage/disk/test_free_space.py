"""A full disk: appends are refused, free space is polled, and the node is notified when there is enough again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from shoal.errors import DiskFull
from shoal.storage.disk import free_space
from shoal.storage.disk.free_space import FreeSpace, Reserve
from shoal.storage.disk.workers import ThreadWorker
from tests.support.fixtures.nodes import FailingFiles
from tests.support.waiting import equal_to, eventually

SIZE = 64 * 1024


class CountingFiles(FailingFiles):
    """A file system that counts the checks for free space."""

    checks = 0

    def free_bytes(self, path: Path) -> int:
        self.checks += 1
        return super().free_bytes(path)


class Disk:
    """A `FreeSpace` monitor on a fake disk. `reported` collects the monitor's disk-full notifications."""

    def __init__(self, directory: Path, reserve_bytes: int) -> None:
        self.files = CountingFiles()
        self.reported: list[DiskFull | None] = []
        self.worker = ThreadWorker("room", asyncio.get_running_loop())
        self.space = FreeSpace(
            Reserve(self.files, directory, reserve_bytes),
            directory,
            self.worker,
            reserve_bytes=reserve_bytes,
            segment_bytes=SIZE,
            refuse=self.reported.append,
            failed=self._failed,
        )

    def _failed(self, error: BaseException) -> None:
        raise error

    async def close(self) -> None:
        self.space.close()
        await asyncio.to_thread(self.worker.close)


@pytest.mark.parametrize("reserve_bytes", [0, SIZE])
async def test_appends_resume_only_when_there_is_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reserve_bytes: int
) -> None:
    monkeypatch.setattr(free_space, "RETRY_S", 0.0)
    disk = Disk(tmp_path, reserve_bytes)
    disk.files.free = SIZE - 1
    disk.space.mark_full()
    await eventually(lambda: disk.files.checks > 3)
    assert [type(each) for each in disk.reported] == [DiskFull]
    disk.files.free = SIZE * 3 // 2
    await eventually(lambda: len(disk.reported), equal_to(2))
    assert disk.reported[1] is None
    await disk.close()


async def test_a_full_disk_is_polled_by_one_timer_however_often_it_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, timers = asyncio.get_running_loop(), []

    def call_later(_delay: float, call: Callable[[], None]) -> asyncio.TimerHandle:
        timers.append(call)
        return asyncio.TimerHandle(0, call, (), loop)

    disk = Disk(tmp_path, SIZE)
    disk.files.free = 0
    monkeypatch.setattr(loop, "call_later", call_later)
    for _ in range(5):
        disk.space.mark_full()
    assert len(timers) == 1
    timers[0]()
    monkeypatch.undo()
    await eventually(lambda: disk.space._timer is not None)
    assert disk.reported == [disk.space.full]
    await disk.close()
