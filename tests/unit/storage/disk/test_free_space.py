"""Room on the disk: refused once, looked at regularly, and told when there is some again."""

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
from tests.support.fixtures.peers import until

SIZE = 64 * 1024


class Watched(FailingFiles):
    """Files that count how often somebody looks for room."""

    looks = 0

    def free_bytes(self, path: Path) -> int:
        self.looks += 1
        return super().free_bytes(path)


class Disk:
    """A disk with a `FreeSpace`; `told` is what the node hears of it."""

    def __init__(self, directory: Path, reserve_bytes: int) -> None:
        self.files = Watched()
        self.told: list[DiskFull | None] = []
        self.worker = ThreadWorker("room", asyncio.get_running_loop())
        self.room = FreeSpace(
            Reserve(self.files, directory, reserve_bytes),
            directory,
            self.worker,
            wanted_bytes=reserve_bytes,
            needed_bytes=SIZE,
            refuse=self.told.append,
            failed=self._failed,
        )

    def _failed(self, error: BaseException) -> None:
        raise error

    async def close(self) -> None:
        self.room.close()
        await asyncio.to_thread(self.worker.close)


@pytest.mark.parametrize("reserve_bytes", [0, SIZE])
async def test_appends_go_on_only_when_there_is_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reserve_bytes: int
) -> None:
    monkeypatch.setattr(free_space, "RETRY_S", 0.0)
    disk = Disk(tmp_path, reserve_bytes)
    disk.files.free = SIZE - 1
    disk.room.mark_full()
    await until(lambda: disk.files.looks > 3)
    assert [type(each) for each in disk.told] == [DiskFull]
    disk.files.free = SIZE * 3 // 2
    await until(lambda: len(disk.told) == 2)
    assert disk.told[1] is None
    await disk.close()


async def test_others_leave_room_for_appends_unless_these_are_refused(tmp_path: Path) -> None:
    disk = Disk(tmp_path, 4 * SIZE)
    assert disk.room.appends_need_bytes == 4 * SIZE
    disk.room.mark_full()
    assert disk.room.appends_need_bytes == 0
    await disk.close()


async def test_a_full_disk_is_looked_at_by_one_timer_however_often_it_is_met(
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
        disk.room.mark_full()
    assert len(timers) == 1
    timers[0]()
    monkeypatch.undo()
    await until(lambda: disk.room._timer is not None)
    assert disk.told == [disk.room.full]
    await disk.close()
