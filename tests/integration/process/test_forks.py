"""Tests that a forked child, as in a pre-fork server, cannot use the stores that its parent opened."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.http_node import running_node

FORK = """
import asyncio, multiprocessing, os, signal, sys, time
import shoal, shoal.sync
from shoal import ANY_VERSION, EventFilter, NewEvent

directory, url = sys.argv[1:]
EVENT = [NewEvent("happened", 1)]

def in_child(work):
    sys.stdout.flush()
    child = os.fork()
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


async def outcome(script: str, directory: Path, url: str = "") -> str:
    """Runs the script and returns its output. The script must succeed and write nothing to stderr."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", FORK + script, str(directory), url),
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


async def test_a_child_gets_an_error_that_asks_it_to_open_its_own_store(tmp_path: Path) -> None:
    script = """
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
    os.waitpid(in_child(lambda: asyncio.run(use(store))), 0)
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
    assert printed == "OtherProcess\nchild 0 parent 1\n" * 2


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


async def test_a_connection_ends_with_its_process_although_a_child_lives() -> None:
    """When a process exits, its connections must close, even if a child that it forked is still running.

    Otherwise the node would treat a consumer that has exited as merely slow.
    """
    ends: asyncio.Queue[None] = asyncio.Queue()
    # The client opens two connections: one for /readyz, one for the member list.
    both_asked = asyncio.Barrier(2)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        await both_asked.wait()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}")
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
                for _ in range(both_asked.parties):
                    await ends.get()  # the connection must close while the forked child is still alive
                assert await process.wait() == 0
        finally:
            os.close(proceed)
