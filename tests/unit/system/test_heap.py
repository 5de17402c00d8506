"""Memory is returned to the system after a burst of large responses."""

from __future__ import annotations

import asyncio
import ctypes
import subprocess
import sys

import pytest

from shoal.system import heap

ABOVE_AND_BELOW = [1536 * 1024, 300 * 1024]
BURST = """
import sys
from shoal.system import heap
def resident_mb():
    return int(open("/proc/self/statm").read().split()[1]) * 4096 // 2**20
def burst(size):
    blocks, kept = [], []
    for _ in range(100 * 2**20 // size):
        blocks.append(b"x" * size)
        kept.append(b"y" * 5000)
    return kept
if sys.argv[2] == "held":
    heap.limit_heap()
bytearray(30 * 2**20)  # by default, glibc now takes blocks of up to this size from its heap
before = resident_mb()
kept = burst(int(sys.argv[1]))
if sys.argv[2] == "held":
    heap.trim_heap()
print(resident_mb() - before)
"""


def left_mb(size: int, how: str) -> int:
    """Allocate and free 100 MB in blocks of `size` bytes, and return how many megabytes stay resident."""
    run = subprocess.run([sys.executable, "-c", BURST, str(size), how], capture_output=True, check=True)
    return int(run.stdout)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallopt"), reason="the C library is not glibc")
@pytest.mark.parametrize("size", ABOVE_AND_BELOW)
def test_the_memory_of_large_blocks_is_returned_to_the_system(size: int) -> None:
    assert left_mb(size, "held") < 10
    assert left_mb(size, "as usual") > 25


def test_without_glibc_nothing_happens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ctypes.CDLL", lambda _: object())
    heap.limit_heap()
    heap.trim_heap()


async def test_the_heap_is_trimmed_once_after_a_quiet_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heap, "QUIET_S", 0.0)
    loop, trimmed = asyncio.get_running_loop(), asyncio.Event()
    times = []
    trimmer = heap.HeapTrimmer(lambda: (times.append(1), loop.call_soon_threadsafe(trimmed.set)))
    trimmer.served(heap.LARGE_BYTES - 1)
    assert trimmer._timer is None
    for _ in range(3):
        trimmer.served(heap.LARGE_BYTES)
    await asyncio.wait_for(trimmed.wait(), 10)
    assert times == [1]
    trimmer.served(heap.LARGE_BYTES)
    trimmer.close()
    assert trimmer._timer is None
