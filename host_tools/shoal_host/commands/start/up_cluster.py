"""`shoal up --nodes N`: runs a local cluster, with keyboard commands that kill, pause and restart its nodes."""

from __future__ import annotations

import asyncio
import re
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from shoal.errors import ConfigError, ShoalError
from shoal_host.local.agent import show_readings
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import Place, cluster_options, issue_identities, places_in
from shoal_host.local.foreground import Foreground
from shoal_host.local.nats_servers import NatsServer, NatsServers
from shoal_host.local.node import require_free, require_unused, url_of
from shoal_host.terminal.browser import open_in_browser
from shoal_host.terminal.exits import json_document, one_line
from shoal_host.terminal.output import note, own_name, print_status

_POLL_S: Final = 0.5
_KEYS: Final = re.compile(r"([kspc])([1-9][0-9]?)")


class UpOptions(NamedTuple):
    """The options of `shoal up` that apply to both a single node and a cluster.

    If `agent_interval_s` is None, the monitoring agent is not started.
    """

    agent_interval_s: float | None
    on_output: Callable[[str], None]
    open_page: bool
    as_json: bool


def up_cluster(data_dir: Path, listen: str, count: int, options: UpOptions, *, jetstream: bool) -> None:
    """Run `count` nodes until a signal arrives. Raises ConfigError, ProcessExited or Unavailable."""
    places = places_in(data_dir, listen, count)
    _require_available(data_dir, places, peer_ports=not jetstream)
    nats = NatsServers.for_nodes(data_dir) if jetstream else None
    if nats is None:
        issue_identities(data_dir / "tls", [place.node_id for place in places])
    cluster = LocalCluster(places, options.on_output, nats.node_options if nats else cluster_options)
    foreground = Foreground()
    foreground.run(_run(foreground, cluster, nats, options))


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
    foreground: Foreground, cluster: LocalCluster, nats: NatsServers | None, options: UpOptions
) -> None:
    leader = await _start(foreground, cluster, nats)
    others = [node.url for number, node in sorted(cluster.nodes.items()) if number]
    first = replace(cluster.nodes[0], others=tuple(others))
    if options.agent_interval_s is not None:
        await foreground.start_agent(first, options.agent_interval_s, options.on_output)
    servers = nats.servers if nats else []
    _announce(cluster, servers, leader, as_json=options.as_json)
    if options.open_page:
        open_in_browser(first.url)
    for server in servers:
        foreground.tasks.start(_report_exit(server))
    if not options.as_json:
        foreground.tasks.start(_print_leader_changes(cluster, leader))
        if options.agent_interval_s is not None:
            foreground.tasks.start(show_readings(first))
        if sys.stdin.isatty():
            foreground.tasks.start(_read_keys(cluster))
    await asyncio.Future()  # run until a signal stops the cluster


async def _start(foreground: Foreground, cluster: LocalCluster, nats: NatsServers | None) -> str:
    """Print a progress message, start the nodes, and return the leader. Raises ProcessExited or Unavailable."""
    url = url_of(cluster.places[0].listen)
    note(f"starting {len(cluster.places)} nodes, which takes a few seconds; their page will be at {url}")
    if nats is not None:
        foreground.add(partial(asyncio.to_thread, nats.stop), nats.kill)
        nats.start()
        await asyncio.to_thread(nats.wait_ready)
    foreground.add(cluster.stop, cluster.kill_all)
    await cluster.start()
    return await cluster.until_leader_elected()


async def _report_exit(server: NatsServer) -> None:
    while server.running:  # noqa: ASYNC110 - no asyncio event signals this process's exit
        await asyncio.sleep(_POLL_S)
    note(f"shoal: {server.describe_exit()}\nthe nodes continue as long as two NATS servers run")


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
    match = _KEYS.fullmatch(keys.strip())
    count = len(cluster.places)
    if match is None or int(match[2]) > count:
        return f"type k, s, p or c and a node from 1 to {count}: kill, start, pause, continue"
    action = match[1]
    number = int(match[2]) - 1
    child = cluster.nodes[number].child
    name = cluster.places[number].node_id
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
