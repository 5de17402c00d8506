"""A file system that is really full is freed by a removal, and then takes appends without filling up again."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import shoal
from shoal.config import Config, StorageConfig
from shoal.errors import DiskFull
from shoal.types import ANY_VERSION, NewEvent, StreamWrite
from tests.support.disk.tmpfs import run_on_tmpfs

MIB = 1024 * 1024
START_US = 19_000 * 86_400_000_000


async def fill_and_free(directory: Path, how: str) -> None:
    """Run in a process that sees the small file system."""
    minutes = 0

    async def append() -> None:
        nonlocal minutes
        readings = [
            NewEvent("e", {"x": n, "pad": "x" * 300}, occurred_at=START_US + n * 60_000_000)
            for n in range(minutes, minutes + 4)
        ]
        await store.streams.append_many([StreamWrite(f"air-{n}", ANY_VERSION, readings) for n in range(50)])
        minutes += 4

    async def series() -> object:
        return (
            await store.series("air-7", "x", since=START_US, until=START_US + 7_199_000_000, every="1h")
        ).points

    config = Config(
        timeout_ms=30_000,
        storage=StorageConfig(segment_bytes=MIB // 2, reserve_bytes=3 * MIB, commit_rows=1_000),
    )
    async with shoal.open(data_dir=directory, config=config) as store, asyncio.timeout(90):
        with suppress(DiskFull):
            while True:
                await append()
        before, kept = await series(), minutes // 4
        if how == "policy":
            await store.retention.set("air-*", max_count=kept, roll_up_ms=3_600_000)
            await store.retention.enforce()
        else:
            await store.retention.set("air-*", max_count=10**9, roll_up_ms=3_600_000)
            for n in range(50):
                await store.streams.scavenge(f"air-{n}", keep_versions=kept, require_snapshot=False)
        async with asyncio.timeout(15):  # less than the time for which deleted rows wait on a disk with space
            while await asyncio.to_thread(database_bytes, directory) > 5 * MIB:  # noqa: ASYNC110 - files give no signal
                await asyncio.sleep(0.05)
        end = minutes + kept
        while minutes == end - kept:
            with suppress(DiskFull):
                await append()
            await asyncio.sleep(0.1)
        while minutes < end:
            await append()
        assert await series() == before != []


def database_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("main-*.db*"))


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.parametrize("how", ["policy", "scavenge"])
def test_a_removal_with_roll_ups_frees_a_full_disk(tmp_path: Path, how: str) -> None:
    run_on_tmpfs(tmp_path, "14m", "-m", __name__, tmp_path / "data", how)


if __name__ == "__main__":
    asyncio.run(fill_and_free(Path(sys.argv[1]), sys.argv[2]))
