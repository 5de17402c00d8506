"""A forked child can use a blocking remote store, is refused by the others, and never disturbs its parent."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.http_node import running_node

FORK = """
import asyncio, ctypes, multiprocessing, os, signal, sys, threading, time, warnings
import shoal, shoal.sync
from shoal import ANY_VERSION, EventFilter, NewEvent

# Python warns of each fork in a program with threads, which is the case under test.
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
directory, url = sys.argv[1:]
EVENT = [NewEvent("happened", 1)]

fork_from_c = ctypes.PyDLL(None).fork  # runs none of Python's hooks

def in_child(work, fork=os.fork):
    sys.stdout.flush()
    time.sleep(0.05)  # a fork from C must not find another thread waiting for the interpreter's lock
    child = fork()
    if child == 0:
        signal.alarm(20)  # end the child if it hangs
        try:
            work()
        except BaseException as error:
            print(type(error).__name__, error)
        sys.stdout.flush()
        os._exit(0)
    return child
"""


async def outcome(script: str, directory: Path, url: str = "", first: str = "") -> str:
    """Runs the script and returns its output. The script must succeed and write nothing to stderr."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", first + FORK + script, str(directory), url),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(60):
            printed, complaints = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert (process.returncode, complaints.decode()) == (0, "")
    return printed.decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    "end", ["store.close()", "os.kill(os.getpid(), signal.SIGKILL)"], ids=["closed", "killed"]
)
async def test_a_child_does_not_keep_the_directory_locked(tmp_path: Path, end: str) -> None:
    script = f"""
release, wait = os.pipe()
owner = os.fork()
if owner == 0:
    os.close(wait)
    store = shoal.sync.open(data_dir=directory)
    store.streams.append("s", ANY_VERSION, EVENT)
    in_child(lambda: os.read(release, 1))
    {end}
    os._exit(0)
os.waitpid(owner, 0)
with shoal.sync.open(data_dir=directory) as store:
    print("opened, at version", store.streams.get_version("s"))
"""
    assert await outcome(script, tmp_path) == "opened, at version 0\n"


@pytest.mark.slow
@pytest.mark.parametrize("fork", ["os.fork", pytest.param("fork_from_c", marks=pytest.mark.slow)])
async def test_a_child_gets_an_error_that_asks_it_to_open_its_own_store(tmp_path: Path, fork: str) -> None:
    script = f"""
async def use(store):
    for call in (store.streams.append("s", ANY_VERSION, EVENT), store.streams.read("s"), store.subscriptions.list(),
                 anext(store.streams.tail(EventFilter(), 0)), store.snapshots.load("s"), store.aggregate("s")):
        try:
            await call
        except shoal.ShoalError as error:
            print(type(error).__name__, error)
    await store.close()

async def make(store):
    await store.__aenter__()
    await store.streams.append("s", ANY_VERSION, EVENT)
    return store

loop = asyncio.new_event_loop()
embedded = loop.run_until_complete(shoal.open(data_dir=directory).__aenter__())
remote = shoal.connect(url)
for store in (embedded, remote):
    loop.run_until_complete(make(store))
    os.waitpid(in_child(lambda: asyncio.run(use(store)), {fork}), 0)
    loop.run_until_complete(store.streams.append("s", 0, EVENT))
    loop.run_until_complete(store.close())
loop.close()
"""
    async with running_node(tmp_path / "board") as node:
        lines = (await outcome(script, tmp_path / "own", node.url)).splitlines()
    assert len(lines) == 12
    for line in lines:
        assert line.startswith("OtherProcess")
        assert "open or connect a store here, after the fork" in line


@pytest.mark.slow
async def test_a_blocking_store_does_not_hang_in_a_child_and_can_be_closed_there(tmp_path: Path) -> None:
    """A forked child must exit normally, although it inherited an open store and an open `tail` iterator."""
    script = """
for store in (shoal.sync.open(data_dir=directory), shoal.sync.connect(url)):
    with store, store.streams.tail(EventFilter(), 0):
        store.streams.append("s", ANY_VERSION, EVENT)
        sys.stdout.flush()
        child = os.fork()
        if child == 0:
            signal.alarm(20)
            try:
                store.streams.read("s")
            except shoal.ShoalError as error:
                print(type(error).__name__)
            sys.exit(0)
        print("child", os.waitpid(child, 0)[1], "parent", store.streams.append("s", 0, EVENT))
"""
    async with running_node(tmp_path / "board") as node:
        printed = await outcome(script, tmp_path / "own", node.url)
    assert printed == "OtherProcess\nchild 0 parent 1\nchild 0 parent 1\n"


@pytest.mark.slow
async def test_a_client_made_before_the_fork_serves_each_worker(tmp_path: Path) -> None:
    """Pre-fork servers create the client before they fork. It connects on first use, so workers share no connection."""
    script = """
store = shoal.connect(url)

def work():
    async def append():
        async with store:
            await store.streams.append("s", ANY_VERSION, EVENT)
    asyncio.run(append())

fork = multiprocessing.get_context("fork")
workers = [fork.Process(target=work) for _ in range(4)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
print(*(worker.exitcode for worker in workers), shoal.sync.connect(url).streams.get_version("s"))
"""
    async with running_node(tmp_path / "board") as node:
        assert await outcome(script, tmp_path, node.url) == "0 0 0 0 3\n"


async def test_children_make_ids_of_their_own(tmp_path: Path) -> None:
    """Forked workers must not generate equal ids, or one worker's event would count as a duplicate of another's."""
    script = """
from shoal.base.ids import EventIds

ids = EventIds(now_ms=lambda: 1)
ids.take(1)
for _ in range(2):
    os.waitpid(in_child(lambda: print(ids.take(1)[0].hex())), 0)
"""
    first, second = (await outcome(script, tmp_path)).split()
    assert first != second


@pytest.mark.slow
async def test_a_connection_ends_with_its_process_although_a_child_lives() -> None:
    """When a process exits, its connections must close, even if a child that it forked is still running.

    Otherwise the node would treat a consumer that has exited as merely slow.
    """
    ends: asyncio.Queue[None] = asyncio.Queue()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in ("/v1/cluster", "/readyz"):
            # The client keeps a connection open only if the response repeats the id of its request.
            (echo,) = re.findall(rb"Shoal-Request-Id: \w+", await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 200 OK\r\n%s\r\nContent-Length: 2\r\n\r\n{}" % echo)
        with suppress(ConnectionResetError):  # raised if the client exited without reading the response
            await reader.read()
        ends.put_nowait(None)
        writer.close()

    script = """
loop = asyncio.new_event_loop()
store = shoal.connect(url)
loop.run_until_complete(store.ask("GET", "/readyz"))
in_child(lambda: os.read(int(directory), 1))
os._exit(0)
"""
    waits, proceed = os.pipe()
    async with tcp_server(serve) as port:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", FORK + script, str(waits), f"http://127.0.0.1:{port}"), pass_fds=[waits]
        )
        os.close(waits)
        try:
            async with asyncio.timeout(15):
                await ends.get()  # the connection must close while the forked child is still alive
                assert await process.wait() == 0
        finally:
            os.close(proceed)


@pytest.mark.slow
@pytest.mark.parametrize("fork", ["os.fork", "fork_from_c"])
async def test_a_blocking_client_serves_children_while_the_parent_waits_in_a_call(
    tmp_path: Path, fork: str
) -> None:
    script = f"""
store = shoal.sync.connect(url)
streams = store.streams
streams.append("s", ANY_VERSION, EVENT)
tail = streams.tail(EventFilter())
next(tail)
seen = []
following = threading.Thread(target=lambda: seen.extend(next(tail).version for _ in range(5)))
following.start()

def child():
    streams.append("s", ANY_VERSION, EVENT)
    os.waitpid(in_child(lambda: streams.append("s", ANY_VERSION, EVENT), {fork}), 0)
    for call in (lambda: next(tail), tail.close, store.close, lambda: streams.read("s")):
        try:
            call()
        except shoal.ShoalError as error:
            print(type(error).__name__)

with store.subscriptions.subscribe("stream", "s", "ledger") as consumer:
    event = next(consumer)
    for _ in range(2):
        os.waitpid(in_child(child, {fork}), 0)
    os.waitpid(in_child(lambda: (consumer.__exit__(None, None, None), consumer.ack(event)), {fork}), 0)
    consumer.ack(event)
streams.append("s", 4, EVENT)
following.join()
print(seen)
"""
    async with running_node(tmp_path / "board") as node:
        *children, consumer, parent = (await outcome(script, tmp_path, node.url)).splitlines()
    assert children == ["OtherProcess", "ShuttingDown"] * 2
    assert consumer.startswith("OtherProcess")
    assert parent == "[1, 2, 3, 4, 5]"


@pytest.mark.slow
async def test_an_embedded_store_refuses_a_child_that_was_forked_from_c(tmp_path: Path) -> None:
    script = """
store = shoal.sync.open(data_dir=directory)
append = lambda: store.streams.append("s", ANY_VERSION, EVENT)
for work in (append, store.close, lambda: shoal.sync.open(data_dir=directory)):
    os.waitpid(in_child(work, fork_from_c), 0)
print(store.streams.append("s", shoal.NO_STREAM, EVENT))
"""
    lines = (await outcome(script, tmp_path)).splitlines()
    assert [line.split()[0] for line in lines] == ["OtherProcess", "DataDirLocked", "0"]


@pytest.mark.slow
async def test_calls_work_after_the_main_thread_and_in_every_exit_handler(tmp_path: Path) -> None:
    script = """
def late():
    threading.main_thread().join()
    async def append():
        async with shoal.connect(url) as store:
            print(await store.streams.append("s", ANY_VERSION, EVENT))
    asyncio.run(append())

stores = shoal.sync.connect(url), shoal.sync.open(data_dir=directory)
threading.Thread(target=late).start()
"""
    before_imports = """
import atexit
atexit.register(lambda: print(*(store.streams.append("s", ANY_VERSION, EVENT) for store in stores)))
"""
    async with running_node(tmp_path / "board") as node:
        url = node.url.replace("127.0.0.1", "localhost")
        assert await outcome(script, tmp_path / "own", url, first=before_imports) == "0\n1 0\n"


@pytest.mark.slow
async def test_under_gevent_a_call_blocks_only_its_greenlet_and_shows_no_event_loop(tmp_path: Path) -> None:
    script = """
def use(store):
    tail = store.streams.tail(EventFilter())
    next(tail)
    with gevent.Timeout(0.05, False):
        next(tail)
    waiting = gevent.spawn(next, tail)
    gevent.joinall([gevent.spawn(store.streams.append, "s", ANY_VERSION, EVENT) for _ in range(20)], raise_error=True)
    with store.subscriptions.subscribe("stream", "s", "ledger") as consumer:
        consumer.run(lambda event: event.version == 19 and consumer.stop())
    print(waiting.get().version, store.subscriptions.stats("ledger").lag, asyncio._get_running_loop())

with shoal.sync.open(data_dir=directory) as embedded, shoal.sync.connect(url) as remote:
    use(embedded)
    use(remote)
files = len(os.listdir("/proc/self/fd"))
for _ in range(20):
    shoal.sync.connect(url).streams.read("s")
while len(os.listdir("/proc/self/fd")) > files + 10:
    time.sleep(0.05)
"""
    patch = "import gevent.monkey; gevent.monkey.patch_all()"
    async with running_node(tmp_path / "board") as node:
        url = node.url.replace("127.0.0.1", "localhost")
        assert await outcome(script, tmp_path / "own", url, first=patch) == "0 0 None\n" * 2


@pytest.mark.slow
async def test_under_gevent_no_thread_still_runs_greenlets_when_the_interpreter_ends(tmp_path: Path) -> None:
    """Python would end such a thread by force, which crashes the process in about one of twenty exits."""
    script = """
destroy = gevent.hub.Hub.destroy

def destroy_slowly(hub, **options):
    time.sleep(0.5)
    destroy(hub, **options)
    os.write(1, b"destroyed")

gevent.hub.Hub.destroy = destroy_slowly
shoal.sync.connect(url).close()
"""
    patch = "import gevent.monkey; gevent.monkey.patch_all()"
    assert await outcome(script, tmp_path, "http://127.0.0.1:1", first=patch) == "destroyed"
