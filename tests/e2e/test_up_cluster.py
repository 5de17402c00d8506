"""`shoal up --nodes 3`: three real nodes lose nothing and stay available when any one of them is killed."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import shutil
import signal
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import pytest

import shoal
from shoal.security.tokens import TokenFile
from shoal_host.local.cluster_layout import free_ports
from tests.support.processes.shoald import (
    PATIENCE_S,
    clean_environ,
    family,
    gone,
    kill_family,
    line_of,
    number,
    up,
)
from tests.support.servers.nats import require_nats
from tests.support.simulation.seeds import quick_first
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow

MAX_OUTAGE_S = 2.0


def free_block() -> str:
    """Return the first node's address for a cluster of three, such that all six of its ports are free."""
    while True:
        (port,) = free_ports(1)
        taken = {connection.laddr.port for connection in psutil.net_connections("tcp") if connection.laddr}
        if port < 65_000 and not taken & {port + 1, port + 2, port + 100, port + 101, port + 102}:
            return f"127.0.0.1:{port}"


class Cluster:
    """The three nodes of `shoal up --json`, as a client sees them."""

    def __init__(self, process: Process, nodes: list[dict[str, Any]], session: aiohttp.ClientSession) -> None:
        self.process = process
        self.nodes = nodes
        self.session = session
        self.acknowledged: list[str] = []

    async def append(self, node: dict[str, Any], event_id: str) -> bool:
        """Append one event at one node, and return whether it was acknowledged."""
        body = [{"event_type": "said", "data": {"text": event_id}, "event_id": event_id}]
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self.session.post(f"{node['url']}/v1/streams/greetings", json=body) as response:
                if response.status == 201:
                    self.acknowledged.append(event_id)
                    return True
        return False

    async def stored(self, node: dict[str, Any]) -> list[str]:
        """Return the ids of all events, read from one node."""
        found: list[str] = []
        while True:
            query = f"from={len(found)}&limit=500&consistency=linearizable"
            async with self.session.get(f"{node['url']}/v1/streams/greetings?{query}") as response:
                page = await response.json()
            assert response.status == 200, page
            found += [event["event_id"] for event in page["events"]]
            if len(found) > page["version"]:
                return found

    async def role(self, node: dict[str, Any]) -> str:
        async with self.session.get(f"{node['url']}/v1/info") as response:
            role: str = (await response.json())["node"]["role"]
            return role

    async def leader(self) -> dict[str, Any]:
        roles = [await self.role(node) for node in self.nodes]
        assert roles.count("leader") == 1
        return self.nodes[roles.index("leader")]


@asynccontextmanager
async def cluster(data_dir: Path, listen: str) -> AsyncIterator[Cluster]:
    async with up(data_dir, "--nodes", "3", "--json", listen=listen) as process:
        nodes = json.loads(await line_of(process))["nodes"]
        timeout = aiohttp.ClientTimeout(total=10)
        async with aiohttp.ClientSession(timeout=timeout) as session:
            yield Cluster(process, nodes, session)


async def test_leader_and_follower_show_a_frozen_node_as_unreachable(tmp_path: Path) -> None:
    async with cluster(tmp_path / "data", free_block()) as running:
        leader = await running.leader()
        follower, frozen = (node for node in running.nodes if node is not leader)

        async def unreachable() -> list[list[str]]:
            found = []
            for node in (leader, follower):
                async with running.session.get(f"{node['url']}/v1/cluster") as response:
                    found.append(
                        [each["id"] for each in (await response.json())["members"] if not each["alive"]]
                    )
            return found

        await eventually(unreachable, equal_to([[], []]))
        os.kill(frozen["pid"], signal.SIGSTOP)
        await eventually(unreachable, equal_to([[frozen["id"]]] * 2))
        os.kill(frozen["pid"], signal.SIGCONT)
        await eventually(unreachable, equal_to([[], []]))


@pytest.mark.slow_sampled
@pytest.mark.parametrize("nodes", ["1", "3"])
async def test_the_url_of_the_page_is_printed_first_and_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nodes: str
) -> None:
    """`shoal up` must not wait for the browser, so the fake browser blocks until a board reading has been printed."""
    opened, listen = tmp_path / "opened", free_block()
    os.mkfifo(opened)
    monkeypatch.setenv("BROWSER", f"sh -c 'echo %s > {opened}'")
    async with up(tmp_path / "data", "--nodes", nodes, "--agent", "--open", listen=listen) as process:
        assert f"http://{listen}" in await line_of(process)
        await line_of(process, having="cpu")
        assert await asyncio.to_thread(opened.read_text) == f"http://{listen}\n"


async def test_three_nodes_share_one_store_and_keep_it_across_restarts(tmp_path: Path) -> None:
    listen = free_block()
    async with cluster(tmp_path / "data", listen) as running:
        assert [node["id"] for node in running.nodes] == ["n1", "n2", "n3"]
        assert running.nodes[0]["url"] == f"http://{listen}"
        for node in running.nodes:  # every node must accept appends as soon as `shoal up` has printed its URL
            assert await running.append(node, f"from {node['id']}")
        for node in running.nodes:
            assert await running.stored(node) == ["from n1", "from n2", "from n3"]
        processes = family(running.process)
        assert len(processes) == 4
        os.killpg(running.process.pid, signal.SIGINT)  # as a terminal does
        assert await asyncio.wait_for(running.process.wait(), PATIENCE_S) == 0
        await gone(processes)
    async with cluster(tmp_path / "data", listen) as running:
        for node in running.nodes:
            assert await running.stored(node) == ["from n1", "from n2", "from n3"]
        for node in running.nodes:
            assert await running.append(node, f"again {node['id']}")
        for process in family(running.process)[1:]:
            process.kill()
        await kill_family(running.process)
    async with cluster(tmp_path / "data", listen) as running:
        for node in running.nodes:
            assert (await running.stored(node))[3:] == ["again n1", "again n2", "again n3"]


async def test_nodes_that_have_tokens_are_announced_too(tmp_path: Path) -> None:
    await asyncio.to_thread(TokenFile(tmp_path / "data" / "n1").add, "admin", name="mine")
    async with cluster(tmp_path / "data", free_block()) as running:
        assert [node["id"] for node in running.nodes] == ["n1", "n2", "n3"]


async def test_killing_the_leader_loses_nothing_and_appends_continue(tmp_path: Path) -> None:
    async with cluster(tmp_path / "data", free_block()) as running:
        leader = await running.leader()
        others = [node for node in running.nodes if node is not leader]
        done = asyncio.Event()
        acks: asyncio.Queue[float] = asyncio.Queue()

        async def write(node: dict[str, Any]) -> None:
            count = 0
            while not done.is_set():
                count += 1
                if await running.append(node, f"{node['id']}-{count}"):
                    acks.put_nowait(time.monotonic())

        async def next_acks(count: int) -> list[float]:
            async with asyncio.timeout(PATIENCE_S):
                return [await acks.get() for _ in range(count)]

        writers = [asyncio.create_task(write(node)) for node in others]
        before_s = await next_acks(50)
        os.kill(leader["pid"], signal.SIGKILL)
        killed_s = time.monotonic()
        acks_s = before_s + await next_acks(200)
        done.set()
        await asyncio.gather(*writers)
        assert acks_s[-1] > killed_s
        assert max(later - earlier for earlier, later in pairwise(acks_s)) < MAX_OUTAGE_S
        stored = [await running.stored(node) for node in others]
        assert stored[0] == stored[1]
        assert not set(running.acknowledged) - set(stored[0])
        assert len(set(stored[0])) == len(stored[0])
        assert {await running.role(node) for node in others} == {"leader", "follower"}
        running.process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(running.process.wait(), PATIENCE_S) == 0


class Terminal:
    """`shoal up --nodes 3` in a terminal, with access to its output and its keyboard."""

    def __init__(self, process: Process, keys: int) -> None:
        self.process = process
        self._keys = keys

    async def shows(self, *parts: str) -> str:
        """Return the next line that contains any of the parts."""
        assert self.process.stdout is not None
        async with asyncio.timeout(PATIENCE_S):
            while line := (await self.process.stdout.readline()).decode():
                if any(part in line for part in parts):
                    return line.rstrip()
        raise AssertionError(f"no line with {parts}")

    def types(self, keys: str) -> None:
        os.write(self._keys, keys.encode() + b"\n")


@asynccontextmanager
async def terminal(data_dir: Path, *options: str) -> AsyncIterator[Terminal]:
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "shoal_host.cli", "up", "--nodes", "3", "--data-dir", str(data_dir)]
    process = await asyncio.create_subprocess_exec(
        *command,
        "--listen",
        free_block(),
        *options,
        stdin=theirs,
        stdout=PIPE,
        stderr=PIPE,
        env=clean_environ(),
        start_new_session=True,
    )
    os.close(theirs)
    try:
        yield Terminal(process, ours)
    finally:
        await kill_family(process)
        os.close(ours)


async def test_readings_continue_while_keys_kill_and_restart_nodes(tmp_path: Path) -> None:
    """`shoal up` keeps recording and showing readings, even after the nodes start to require access tokens."""
    async with terminal(tmp_path / "data", "--agent", "--interval", "0.2") as screen:
        assert screen.process.stderr is not None
        assert b"starting 3 nodes" in await asyncio.wait_for(screen.process.stderr.readline(), PATIENCE_S)
        leads = await screen.shows(" is the leader. ")
        leader = leads.split()[0]
        assert "k2 and Enter kill node 2" in await screen.shows("k2")
        await screen.shows("cpu")
        await asyncio.to_thread(TokenFile(tmp_path / "data" / "n1").add, "admin", name="mine")
        message = await asyncio.wait_for(screen.process.stderr.readline(), PATIENCE_S)
        assert b"the agent continues with its own token" in message
        seen = number(await screen.shows("cpu"))
        screen.types(f"k{leader[1:]}")
        await screen.shows(f"{leader} was killed and stays down")
        following = (await screen.shows("leads now")).split()[0]
        assert following != leader
        assert number(await screen.shows("cpu")) > seen
        screen.types(f"s{leader[1:]}")
        await screen.shows(f"{leader} is back")
        seen = number(await screen.shows("cpu"))
        screen.types("k1")  # Kill n1, the node that the agent tries first.
        await screen.shows("n1 was killed and stays down")
        for _ in range(5):
            assert (seen := seen + 1) <= number(await screen.shows("cpu"))
        processes = family(screen.process)
        screen.process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(screen.process.wait(), PATIENCE_S) == 0
        await gone(processes)


async def test_ctrl_c_during_startup_leaves_no_process_behind(tmp_path: Path) -> None:
    async with up(tmp_path / "data", "--nodes", "3", listen=free_block()) as process:
        assert process.stderr is not None
        await asyncio.wait_for(process.stderr.readline(), PATIENCE_S)
        processes = await eventually(lambda: family(process), lambda found: len(found) >= 4)
        process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
        await gone(processes)


@pytest.mark.parametrize(
    ("first", "then", "message"),
    quick_first(
        [
            ([], ["--nodes", "3"], b"holds a single node"),
            (["--nodes", "3"], [], b"holds a cluster of 3 nodes, use --nodes 3"),
            (["--nodes", "3"], ["--nodes", "5"], b"holds a cluster of 3 nodes, use --nodes 3"),
        ]
    ),
)
async def test_a_directory_with_another_number_of_nodes_is_refused(
    tmp_path: Path, first: list[str], then: list[str], message: bytes
) -> None:
    listen = free_block()
    async with up(tmp_path / "data", *first, "--json", listen=listen) as process:
        await line_of(process)
        process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
    async with up(tmp_path / "data", *then, listen=listen) as process:
        _, errors = await asyncio.wait_for(process.communicate(), PATIENCE_S)
        assert message in errors
        assert process.returncode == 2


async def test_taken_ports_are_named(tmp_path: Path) -> None:
    listen = free_block()
    port = int(listen.rpartition(":")[2])
    server = await asyncio.start_server(lambda _reader, _writer: None, "127.0.0.1", port + 101)
    async with server, up(tmp_path / "data", "--nodes", "3", listen=listen) as process:
        _, errors = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert f"port {port + 101} is taken".encode() in errors
    assert f"from 127.0.0.1:{port + 100} to 127.0.0.1:{port + 102}".encode() in errors
    assert process.returncode == 2


@asynccontextmanager
async def on_jetstream(data_dir: Path, count: int) -> AsyncIterator[tuple[Cluster, list[dict[str, Any]]]]:
    """Yield the nodes and the NATS servers of `shoal up --jetstream`."""
    require_nats()
    async with up(data_dir, "--nodes", str(count), "--jetstream", "--json", listen=free_block()) as process:
        announced = json.loads(await line_of(process))
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=PATIENCE_S)) as session:
            yield Cluster(process, announced["nodes"], session), announced["nats"]


async def test_nodes_on_jetstream_share_one_store_and_stop_with_their_servers(tmp_path: Path) -> None:
    async with on_jetstream(tmp_path / "data", 2) as (running, servers):
        assert [server["id"] for server in servers] == ["s1", "s2", "s3"]
        for node in running.nodes:
            assert await running.append(node, node["id"])
        for node in running.nodes:
            assert await running.stored(node) == ["n1", "n2"]
        processes = family(running.process)
        assert {each.pid for each in processes[1:]} == {each["pid"] for each in running.nodes + servers}
        os.killpg(running.process.pid, signal.SIGINT)
        assert await asyncio.wait_for(running.process.wait(), PATIENCE_S) == 0
        await gone(processes)


async def test_the_events_on_jetstream_outlive_the_nodes_and_a_dead_server_is_reported(
    tmp_path: Path,
) -> None:
    async with on_jetstream(tmp_path / "data", 1) as (running, _):
        assert await running.append(running.nodes[0], "kept")
        processes = family(running.process)
        running.process.kill()
        await gone(processes)
    await asyncio.to_thread(shutil.rmtree, tmp_path / "data" / "n1")
    async with on_jetstream(tmp_path / "data", 3) as (running, servers):
        for node in running.nodes:
            assert await running.stored(node) == ["kept"]
        os.kill(servers[1]["pid"], signal.SIGKILL)
        await asyncio.wait_for(running.process.stderr.readuntil(b"NATS server s2 ended"), PATIENCE_S)


async def test_a_new_node_on_jetstream_is_announced_although_the_log_holds_tokens(tmp_path: Path) -> None:
    await asyncio.to_thread(TokenFile(tmp_path / "data" / "n1").add, "admin", name="mine")
    for count in (1, 2):
        async with on_jetstream(tmp_path / "data", count) as (running, _):
            async with running.session.get(f"{running.nodes[-1]['url']}/v1/events") as response:
                assert response.status == 401
            running.process.send_signal(signal.SIGINT)
            assert await asyncio.wait_for(running.process.wait(), PATIENCE_S) == 0


@pytest.mark.parametrize(("nodes", "log_format"), [("1", "text"), ("1", "json"), ("3", "text")])
async def test_a_terminal_shows_when_a_stream_was_deleted(tmp_path, monkeypatch, nodes, log_format) -> None:
    environ = clean_environ() | {"SHOAL_LOG_FORMAT": log_format}
    monkeypatch.setattr("tests.support.processes.shoald.clean_environ", lambda: environ)
    ours, terminal = pty.openpty()
    listen = free_block()
    with os.fdopen(ours, "rb", 0) as screen, os.fdopen(terminal, "wb", 0) as last:
        async with up(tmp_path, "--nodes", nodes, "--json", listen=listen, stderr=terminal) as process:
            assert listen.encode() in await process.stdout.readline()
            async with shoal.connect(f"http://{listen}") as store:
                await store.streams.append("order-17", shoal.ANY_VERSION, [shoal.NewEvent("placed", {})])
                await store.streams.delete("order-17")
            os.killpg(process.pid, signal.SIGINT)
            assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
        last.write(b"the end")
        shown = b""
        while not shown.endswith(b"the end"):
            shown += screen.read(4096)
    assert shown.count(b"deleted stream 'order-17', with versions 0 to 0") == 1
    assert b"shutting down" not in shown
