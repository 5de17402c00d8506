"""What every test runs under: no blocking call on the event loop, and the same Hypothesis examples each time."""

from __future__ import annotations

import gc
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from blockbuster import BlockBuster, BlockBusterFunction, blockbuster_ctx
from hypothesis import settings

# These need other stores, an emulator or a browser, and have make targets of their own.
collect_ignore = ["bench", "firmware", "page"]

OURS = ["shoal", "shoal_device"]

# What a journal calls and BlockBuster does not know by itself.
DISK_CALLS = ["fsync", "fdatasync", "pread", "pwrite", "ftruncate", "posix_fallocate"]

# Collecting 8,000 tests makes nothing but what stays: to look for garbage meanwhile takes two seconds of each worker.
gc.disable()

# A shell starts what runs in the background with SIGINT ignored, and so would be every process that a test starts.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Each process that imports aiohttp reads the machine's certificate authorities, which takes a tenth of a second. Many
# tests start processes, and none needs them.
os.environ["SSL_CERT_FILE"] = os.devnull

# Directories of tests are in memory where it has room. What a disk forgets without power is tried with simulated ones.
MEMORY = Path("/dev/shm")
if MEMORY.is_dir() and shutil.disk_usage(MEMORY).free > 4 * 2**30:
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(MEMORY))

settings.register_profile("ci", deadline=None, derandomize=True, max_examples=40)
settings.register_profile("soak", deadline=None, database=None)
settings.register_profile("deep", deadline=None, max_examples=2_000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci"))


@pytest.hookimpl(optionalhook=True)  # of pytest-xdist, which single runs may leave out
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Half more than there are cores, since tests wait for disks and processes a third of their time.

    None where output goes to the terminal (`-s`): a worker has no terminal.
    """
    return 0 if config.getoption("capture") == "no" else (len(os.sched_getaffinity(0)) * 3 + 1) // 2


def pytest_collection_finish() -> None:
    """From now on garbage is looked for again, and not among the tests."""
    gc.freeze()
    gc.set_threshold(20_000)  # by default, Python looks after every 700 new objects
    gc.enable()


@pytest.fixture(scope="session", autouse=True)
def nothing_blocks_the_loop() -> Iterator[BlockBuster]:
    """A file, lock or socket call that can wait, made by our code on a running loop, raises BlockingError."""
    with blockbuster_ctx(scanned_modules=OURS) as blockbuster:
        for name in DISK_CALLS:
            call = BlockBusterFunction(None, f"os.{name}", scanned_modules=OURS)
            blockbuster.functions[f"os.{name}"] = call.activate()
        for name in ("apsw.Connection.execute", "apsw.Cursor.execute", "apsw.Cursor.executemany"):
            call = BlockBusterFunction(None, name, scanned_modules=OURS)
            call.can_block_in("shoal/testing/inline_worker.py", {"submit"})
            blockbuster.functions[name] = call.activate()
        # What the kernel answers from memory.
        blockbuster.functions["io.TextIOWrapper.read"].can_block_in(
            "shoal/observe/metrics.py", {"bytes_written"}
        )
        # `shoal.connect` is called, not awaited, and refuses a file that has no certificates at once.
        blockbuster.functions["io.BufferedReader.read"].can_block_in(
            "shoal/client/http_request.py", {"trusting"}
        )
        # coverage counts lines in the midst of ours, under a lock of its own.
        for name in ("threading.Lock.acquire", "threading.Lock.acquire_lock"):
            blockbuster.functions[name].can_block_in("coverage/collector.py", {"lock_data"})
        yield blockbuster
