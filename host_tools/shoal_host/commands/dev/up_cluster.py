"""`shoal up --nodes N`: runs a local cluster, with keyboard commands that kill, pause and restart its nodes."""

from __future__ import annotations

import asyncio
import re
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from shoal.base.futures import cancel_and_wait
from shoal.errors import ConfigError, ShoalError
from shoal.system.safe_output import forget_unprinted
from shoal_host.local.agent import LocalAgent, show_readings
from shoal_host.local.children import discard
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import Place, cluster_options, issue_identities, places_in
from shoal_host.local.nats_servers import NatsServer, NatsServers
from shoal_host.local.node import (
    LocalNode,
    require_free,
    require_unused,
    url_of,
)
from shoal_host.terminal.browser import open_in_browser
from shoal_host.terminal.exits import json_document, one_line
from shoal_host.terminal.output import note, own_name, print_status
from shoal_host.terminal.signals import ending_signals

_POLL_S: Final = 0.5
_KEYS: Final = re.compile(r"([kspc])([1-9][0-9]?)")


def up_cluster(
    data_dir: Path,
    listen: str,
    count: int,
    *,
    jetstream: bool,
    agent_interval_s: float | None,
    open_page: bool,
    on_output: Callable[[str], None],
    as_json: bool,
) -> None:
    """Run `count` nodes until a signal arrives. Raises ConfigError, Died or Unavailable."""
    places = places_in(data_dir, listen, count)
    _require_available(data_dir, places, peer_ports=not jetstream)
    nats = NatsServers.for_nodes(data_dir) if jetstream else None
    if nats is None:
        issue_identities(data_dir / "tls", [place.node_id for place in places])
    cluster = LocalCluster(places, on_output, nats.node_options if nats else cluster_options)
    try:
        asyncio.run(_run(cluster, nats, agent_interval_s, open_page=open_page, as_json=as_json))
    finally:
        forget_unprinted()


def _require_available(data_dir: Path, places: Sequence[Place], *, peer_ports: bool) -> None:
    """Raises ConfigError if a port or a directory is already in use."""
    if (data_dir / "db").exists():
        raise ConfigError(
            "--data-dir", f"{data_dir} holds a single node: choose another directory for a cluster"
        )
    last = places[-1]
    ports = f"--listen; {len(places)} nodes use the ports from {places[0].listen} to {last.listen}"
    if peer_ports:
        ports += f" and from {places[0].peer_listen} to {last.peer_listen}"
    for place in places:
        require_free(place.listen, ports)
        if peer_ports:
            require_free(place.peer_listen, ports)
        require_unused(place.data_dir)


async def _run(
    cluster: LocalCluster,
    nats: NatsServers | None,
    agent_interval_s: float | None,
    *,
    open_page: bool,
    as_json: bool,
) -> None:
    stop = asyncio.Event()

    def signalled() -> None:
        if stop.is_set():  # a second Ctrl-C kills the nodes at once
            cluster.kill_all()
            if nats is not None:
                nats.kill()
        stop.set()

    loop = asyncio.get_running_loop()
    for number in ending_signals():
        loop.add_signal_handler(number, signalled)
    stopping = asyncio.create_task(stop.wait())
    starting = asyncio.create_task(_start(cluster, nats))
    extra: list[asyncio.Task[None]] = []
    agent: LocalAgent | None = None
    try:
        await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
        if not starting.done():
            return
        leader = starting.result()
        others = [node.url for number, node in sorted(cluster.nodes.items()) if number]
        first = replace(cluster.nodes[0], others=tuple(others))
        if agent_interval_s is not None:
            agent = LocalAgent(first, agent_interval_s, discard)
            await agent.start()
        servers = nats.servers if nats else []
        _announce(cluster, servers, leader, as_json=as_json)
        if open_page:
            open_in_browser(first.url)
        extra = _start_tasks(cluster, first, leader, agent, as_json=as_json)
        extra += [asyncio.create_task(_report_exit(server)) for server in servers]
        await stopping
    finally:
        await cancel_and_wait(starting, *extra)
        if agent is not None:
            await agent.stop()
        await cluster.stop()
        if nats is not None:
            await asyncio.to_thread(nats.stop)


async def _start(cluster: LocalCluster, nats: NatsServers | None) -> str:
    """Print a progress message, start the nodes, and return the leader. Raises Died or Unavailable."""
    url = url_of(cluster.places[0].listen)
    note(f"starting {len(cluster.places)} nodes, which takes a few seconds; their page will be at {url}")
    if nats is not None:
        nats.start()
        await asyncio.to_thread(nats.wait_ready)
    await cluster.start()
    return await cluster.until_led()


async def _report_exit(server: NatsServer) -> None:
    while server.running:  # noqa: ASYNC110 - another process has no event to wait on
        await asyncio.sleep(_POLL_S)
    note(f"shoal: {server.describe_exit()}\nthe nodes continue while two NATS servers run")


def _start_tasks(
    cluster: LocalCluster, first: LocalNode, leader: str, agent: LocalAgent | None, *, as_json: bool
) -> list[asyncio.Task[None]]:
    """Start the background tasks, and return them.

    The tasks supervise the board agent, print its measurements, print leader changes, and read the keyboard.
    """
    tasks = [] if agent is None else [asyncio.create_task(agent.supervise())]
    if as_json:
        return tasks
    tasks.append(asyncio.create_task(_print_leader_changes(cluster, leader)))
    if agent is not None:
        tasks.append(asyncio.create_task(show_readings(first)))
    if sys.stdin.isatty():
        tasks.append(asyncio.create_task(_read_keys(cluster)))
    return tasks


async def _print_leader_changes(cluster: LocalCluster, printed: str) -> None:
    """Print a line whenever the leader changes."""
    while True:
        await asyncio.sleep(_POLL_S)
        leader = await cluster.leader()
        if leader is not None and leader != printed:
            print_status(f"{one_line(leader)} leads now")
            printed = leader


async def _read_keys(cluster: LocalCluster) -> None:
    """Run each line typed at the terminal as a command."""
    lines: asyncio.Queue[str] = asyncio.Queue()
    loop = asyncio.get_running_loop()
    loop.add_reader(sys.stdin, lambda: lines.put_nowait(sys.stdin.readline()))
    try:
        while line := await lines.get():
            print_status(await run_keys(cluster, line))
    finally:
        loop.remove_reader(sys.stdin)


async def run_keys(cluster: LocalCluster, keys: str) -> str:
    """Run a keyboard command such as `k2`, and return a message for the user.

    The letter is the action (kill, start, pause or continue), and the number selects the node.
    """
    match, count = _KEYS.fullmatch(keys.strip()), len(cluster.places)
    if match is None or int(match[2]) > count:
        return f"type k, s, p or c and a node from 1 to {count}: kill, start, pause, continue"
    action, number = match[1], int(match[2]) - 1
    child, name = cluster.nodes[number].child, cluster.places[number].node_id
    if action == "s":
        return f"{name} is already running" if child.running else await _restart(cluster, number)
    if not child.running:
        return f"{name} is down, s{number + 1} starts it"
    if action == "k":
        await cluster.kill(number)
        return f"{name} was killed and stays down, s{number + 1} starts it"
    child.send_signal(signal.SIGSTOP if action == "p" else signal.SIGCONT)
    return (
        f"{name} is paused; type c{number + 1} to let it continue" if action == "p" else f"{name} continues"
    )


async def _restart(cluster: LocalCluster, number: int) -> str:
    try:
        await cluster.restart(number)
    except ShoalError as error:
        return one_line(str(error))
    return f"{cluster.places[number].node_id} is back"


def _announce(cluster: LocalCluster, servers: Sequence[NatsServer], leader: str, *, as_json: bool) -> None:
    nodes = [cluster.nodes[number] for number in sorted(cluster.nodes)]
    if as_json:
        nats = {"nats": [server.fields() for server in servers]} if servers else {}
        print_status(json_document({"nodes": [node.fields() for node in nodes]} | nats).decode())
        return
    if servers:
        print_status(f"The log is on the NATS servers {','.join(server.url for server in servers)}")
    for node in nodes:
        print_status(
            f"The node {one_line(node.node_id)} listens at {node.url}, its data is in {node.data_dir}"
        )
    print_status(f"{one_line(leader)} is the leader. You can append and read at any node:")
    print_status(f'  {own_name()} append greetings said \'{{"text": "hello"}}\' --url {nodes[-1].url}')
    print_status(f"  {own_name()} read greetings --url {nodes[0].url}")
    if sys.stdin.isatty():
        print_status("k2 and Enter kill node 2, s2 starts it again, p2 pauses it, c2 lets it continue.")
    print_status("Ctrl-C stops them; the data stays.\n")
