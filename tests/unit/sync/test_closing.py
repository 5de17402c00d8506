"""A blocking store can be closed from any thread, twice, by the garbage collector, and at exit."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from shoal import sync, telemetry
from shoal.types import ANY_VERSION, CaughtUp, EventFilter, NewEvent

EVENT = [NewEvent("happened", 1)]
TIMEOUT_S = 20


def reopened(data_dir: Path) -> int:
    """Reopens the store and returns the stream's version. This fails if the directory is still locked."""
    with sync.open(data_dir=data_dir) as store:
        return store.streams.get_version("s")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[sync.Store]:
    opened = sync.open(data_dir=tmp_path)
    opened.streams.append("s", ANY_VERSION, EVENT)
    yield opened
    opened.close()


@pytest.fixture
def on_its_journal_thread(store: sync.Store) -> Iterator[Callable[[Callable[[], None]], None]]:
    """Returns a function that runs a callback on the store's journal thread, from inside a telemetry handler.

    That thread matters because `store.close` waits for it to end.
    """

    def run(work: Callable[[], None]) -> None:
        done = threading.Event()

        def handle(*_: object) -> None:
            telemetry.detach("closing")
            work()
            done.set()

        telemetry.attach("closing", [telemetry.JOURNAL_SYNCED], handle)
        store.streams.append("s", ANY_VERSION, EVENT)
        assert done.wait(TIMEOUT_S)

    return run


def test_a_store_closes_from_its_event_loop_thread(store, tmp_path):
    async def close() -> str:
        store.close()
        return "closing"

    assert store._loop.call(close()) == "closing"
    store.close()
    assert reopened(tmp_path) == 0


def test_a_store_closes_from_its_journal_thread(store, on_its_journal_thread, tmp_path):
    on_its_journal_thread(store.close)
    store.close()
    assert reopened(tmp_path) == 1


def test_concurrent_closes_leave_the_store_closed(store, tmp_path):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: store.close(), range(8)))
    assert reopened(tmp_path) == 0


@pytest.mark.slow
def test_a_generator_collected_on_the_journal_thread_releases_store_and_tail(
    store, on_its_journal_thread, tmp_path
):
    def following() -> Iterator[object]:
        with store, store.streams.tail(EventFilter(), 0) as tail:
            yield from tail

    held = [following()]
    next(held[0])
    on_its_journal_thread(lambda: (held.clear(), gc.collect()))
    store.close()
    assert reopened(tmp_path) == 1


def test_a_tail_that_waits_ends_when_another_thread_closes_it(store):
    tail = store.streams.tail(EventFilter())
    assert isinstance(next(tail), CaughtUp)
    with ThreadPoolExecutor(1) as pool:
        following = pool.submit(list, tail)
        while tail._waiting is None:
            pass
        tail.close()
        assert following.result(TIMEOUT_S) == []
    tail.close()


def test_a_tail_may_be_closed_after_its_store(store):
    with store.streams.tail(EventFilter(), 0) as tail:
        next(tail)
        store.close()


AT_EXIT = {
    "nobody closes it": "",
    "an exit handler": "import atexit; atexit.register(store.close)",
    "a destructor": """
class Program:
    def __del__(self, store=store):
        store.close()
program = Program()
""",
    "a thread that waits": """
import contextlib, threading
def follow():
    with contextlib.suppress(shoal.ShoalError):
        list(store.streams.tail(shoal.EventFilter()))
threading.Thread(target=follow, daemon=True).start()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("end", AT_EXIT.values(), ids=AT_EXIT)
def test_a_program_ends_quietly_with_its_store_closed(tmp_path, end):
    script = f"""
import sys
import shoal.sync
from shoal import telemetry
store = shoal.sync.open(data_dir=sys.argv[1])
store.streams.append("s", shoal.ANY_VERSION, [shoal.NewEvent("e", 1)])
telemetry.attach("closed", [telemetry.STORE_STOPPED], lambda *_: print("closed", flush=True))
{end}
"""
    ended = subprocess.run(
        [sys.executable, "-c", script, tmp_path], capture_output=True, text=True, check=False, timeout=60
    )
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "closed\n", "")
    assert reopened(tmp_path) == 0
