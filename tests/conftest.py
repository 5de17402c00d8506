"""Settings for every test: no blocking calls on the event loop, and the same Hypothesis examples in each run."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import socket
import time
from asyncio.selector_events import BaseSelectorEventLoop
from collections.abc import Generator, Iterator
from functools import wraps
from math import ceil
from pathlib import Path

import pytest
from blockbuster import BlockBuster, BlockBusterFunction, blockbuster_ctx
from hypothesis import settings

from shoal.cluster.discovery.discovery import Discovery
from tests.support.shortcut import disable_shortcut
from tests.support.skips import objection_to

# The tests in these folders need other event stores, an emulator or a browser. Each folder has its own make target.
collect_ignore = ["bench", "container", "firmware", "page", "service"]

OURS = ["shoal", "shoal_device"]

# Calls that the journal makes and that BlockBuster does not check by default.
DISK_CALLS = ["fsync", "fdatasync", "pread", "pwrite", "ftruncate", "posix_fallocate"]

# Disable the garbage collector while pytest collects the tests. It would free almost nothing, and cost each worker two
# seconds.
gc.disable()

# A full garbage collection is due after this many of the middle generation, as it is by default.
PARTIAL_COLLECTIONS = 10

# Tests expect the usual modes on the files that they and their processes create.
os.umask(0o022)

# Skip loading the system's CA certificates, which no test needs. Loading them costs 0.1 s in every process that imports
# aiohttp, and many tests start such processes.
os.environ["SSL_CERT_FILE"] = os.devnull

# Keep test directories on a RAM disk if it has enough space. No test needs a real disk for durability, because power
# cuts are simulated.
MEMORY = Path("/dev/shm")
if MEMORY.is_dir() and shutil.disk_usage(MEMORY).free > 4 * 2**30:
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(MEMORY))

settings.register_profile("ci", deadline=None, derandomize=True, max_examples=40)
settings.register_profile("soak", deadline=None, database=None)
settings.register_profile("deep", deadline=None, max_examples=2_000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci"))


@pytest.hookimpl(optionalhook=True)  # A hook of pytest-xdist, which may not be loaded.
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use one worker for each core. With more, nodes wait so long for the CPU that they elect other leaders.

    Quick tests start few processes and wait for a third of their time, so they get 1.5 workers for each core.
    Use no workers when output goes to the terminal (`-s`), because a worker has no terminal.
    """
    if config.getoption("capture") == "no":
        return 0
    cores = len(os.sched_getaffinity(0))
    return ceil(1.5 * cores) if config.getoption("tier") == "quick" else cores


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer() -> Generator[None, object, object]:
    """Repeat the alarm until the test ends. Its error is lost if it strikes a background task or a callback."""
    is_set = yield
    left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, left_s, min(left_s, 5))
    return is_set


def pytest_collection_finish() -> None:
    """Enable garbage collection again, but exclude the objects that test collection created."""
    gc.freeze()
    # By default, Python collects after every 700 new objects. Full collections are left to the hook below.
    gc.set_threshold(20_000, 10, 1_000_000)
    gc.enable()


def pytest_runtest_logfinish() -> None:
    """Make full collections only between tests. On a busy machine, one can outlast the election timeout of a node."""
    if gc.get_count()[2] >= PARTIAL_COLLECTIONS:
        gc.collect()


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail the run if it has skipped a test that it must not skip."""
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    if os.environ.get("REFUSE_SKIPS") == "1" and terminal is not None:
        for skipped in terminal.stats.get("skipped", ()):
            if objection := objection_to(skipped):
                terminal.write_line(f"\nFAILED {skipped.nodeid} {objection}", red=True)
                session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED


@pytest.fixture(scope="session", autouse=True)
def usual_signals() -> None:
    """Keep ignored and blocked signals from being passed on to the processes that tests start.

    `nohup` ignores SIGHUP, and a script ignores SIGINT and SIGQUIT in its background jobs. A handler that does nothing
    protects this process just as well, but is not inherited. This is a fixture so that it runs only in the workers:
    they have to inherit the protection first.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


@pytest.fixture(scope="session", autouse=True)
def shortcut_unless_disabled() -> Iterator[None]:
    """Turns off the HTTP fast path for appends in this process, if SHOAL_NO_SHORTCUT=1."""
    with pytest.MonkeyPatch.context() as patch:
        if os.environ.get("SHOAL_NO_SHORTCUT") == "1":
            disable_shortcut(patch)
        yield


@pytest.fixture(scope="session", autouse=True)
def beacons_stay_on_loopback() -> Iterator[None]:
    """Keep the nodes of this process from announcing themselves to the machine's real networks."""
    loopback = [(index, name) for index, name in socket.if_nameindex() if name.startswith("lo")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(Discovery.__init__.__kwdefaults__, "interfaces", lambda: loopback)
        yield


@pytest.fixture(scope="session", autouse=True)
def late_connections_are_closed() -> Iterator[None]:
    """Close a connection whose listener was closed just after it accepted it.

    asyncio drops such a connection without closing it, and the garbage collector then fails whichever test is running.
    Many tests close a fake server while a node still retries. shoal's own listeners use `close_listeners`, and its
    tests run without this.
    """
    hand_over = BaseSelectorEventLoop._accept_connection2

    @wraps(hand_over)
    async def unless_closed(loop, factory, connection, extra, tls, server, *more, **named):
        if server.is_serving():
            await hand_over(loop, factory, connection, extra, tls, server, *more, **named)
        else:
            connection.close()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BaseSelectorEventLoop, "_accept_connection2", unless_closed)
        yield


@pytest.fixture(scope="session", autouse=True)
def nothing_blocks_the_loop() -> Iterator[BlockBuster]:
    """Raise BlockingError when shoal makes a blocking file, lock or socket call on a running event loop."""
    with blockbuster_ctx(scanned_modules=OURS) as blockbuster:
        for name in DISK_CALLS:
            call = BlockBusterFunction(None, f"os.{name}", scanned_modules=OURS)
            blockbuster.functions[f"os.{name}"] = call.activate()
        for name in ("apsw.Connection.execute", "apsw.Cursor.execute", "apsw.Cursor.executemany"):
            call = BlockBusterFunction(None, name, scanned_modules=OURS)
            call.can_block_in("tests/support/fakes/inline_worker.py", {"submit"})
            call.can_block_in("shoal/testing/memory_backend.py", {"__init__", "apply", "fetch", "run"})
            blockbuster.functions[name] = call.activate()
        # `bytes_written` reads a file in /proc, which never waits for a disk.
        blockbuster.functions["io.TextIOWrapper.read"].can_block_in(
            "shoal/observe/metrics.py", {"bytes_written"}
        )
        # Allow `shoal.connect` to read the CA file. It is a plain function, and reads the file immediately to report an
        # invalid one early.
        blockbuster.functions["io.BufferedReader.read"].can_block_in(
            "shoal/client/http_request.py", {"tls_context_for"}
        )
        # coverage.py briefly takes a lock of its own while it traces shoal's code.
        for name in ("threading.Lock.acquire", "threading.Lock.acquire_lock"):
            blockbuster.functions[name].can_block_in("coverage/collector.py", {"lock_data"})
            # blockbuster allows an import, and waiting for another thread's import of the same module takes no longer.
            blockbuster.functions[name].can_block_in("<frozen importlib._bootstrap>", {"acquire"})
        yield blockbuster


@pytest.fixture(scope="session", autouse=True)
def _own_state_directory(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep what commands remember out of the user's home."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))


@pytest.fixture
def zone():
    """Sets the machine's time zone, which is UTC at first."""
    former = os.environ.get("TZ")

    def use(name):
        os.environ.pop("TZ", None)
        os.environ.update({"TZ": name} if name else {})
        time.tzset()

    use("UTC0")
    yield use
    use(former)
