"""`shoal up --nodes N`: several boards of one cluster on this machine, and the keys that trouble them."""

from __future__ import annotations

import asyncio
import re
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from shoal.errors import ConfigError, ShoalError
from shoal.system.safe_output import forget_unprinted
from shoal_host.local.agent import LocalAgent, show_readings
from shoal_host.local.children import discard
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import Place, issue_identities, places_in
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

_LOOK_S: Final = 0.5
_KEYS: Final = re.compile(r"([kspc])([1-9][0-9]?)")


def up_cluster(
    data_dir: Path,
    listen: str,
    count: int,
    *,
    agent_interval_s: float | None,
    open_page: bool,
    heard: Callable[[str], None],
    as_json: bool,
) -> None:
    """Start `count` boards and keep them until a signal. Raises ConfigError, Died, Unavailable."""
    places = places_in(data_dir, listen, count)
    _require_room(data_dir, places)
    issue_identities(data_dir / "tls", [place.node_id for place in places])
    boards = LocalCluster(places, heard)
    try:
        asyncio.run(_run(boards, agent_interval_s, open_page=open_page, as_json=as_json))
    finally:
        forget_unprinted()


def _require_room(data_dir: Path, places: Sequence[Place]) -> None:
    """Refuse ports and directories that others have. Raises ConfigError."""
    if (data_dir / "db").exists():
        raise ConfigError("--data-dir", f"{data_dir} holds a board of its own: choose another for a cluster")
    last = places[-1]
    ports = (
        f"--listen; {len(places)} boards take the ports from {places[0].listen} to {last.listen}"
        f" and from {places[0].peer_listen} to {last.peer_listen}"
    )
    for place in places:
        require_free(place.listen, ports)
        require_free(place.peer_listen, ports)
        require_unused(place.data_dir)


async def _run(
    boards: LocalCluster, agent_interval_s: float | None, *, open_page: bool, as_json: bool
) -> None:
    stop = asyncio.Event()

    def signalled() -> None:
        if stop.is_set():  # the second Ctrl-C: no more waiting
            boards.kill_all()
        stop.set()

    loop = asyncio.get_running_loop()
    for number in ending_signals():
        loop.add_signal_handler(number, signalled)
    stopping = asyncio.create_task(stop.wait())
    starting = asyncio.create_task(_start(boards))
    extra: list[asyncio.Task[None]] = []
    agent: LocalAgent | None = None
    try:
        await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
        if not starting.done():
            return
        leader = starting.result()
        others = [node.url for number, node in sorted(boards.nodes.items()) if number]
        first = replace(boards.nodes[0], others=tuple(others))
        if agent_interval_s is not None:
            agent = LocalAgent(first, agent_interval_s, discard)
            await agent.start()
        _announce(boards, leader, as_json=as_json)
        if open_page:
            open_in_browser(first.url)
        extra = _beside(boards, first, leader, agent, as_json=as_json)
        await stopping
    finally:
        for task in (starting, *extra):
            task.cancel()
        await asyncio.gather(starting, *extra, return_exceptions=True)
        if agent is not None:
            await agent.stop()
        await boards.stop()


async def _start(boards: LocalCluster) -> str:
    """Start them, telling a person how far it is; who leads. Raises Died, Unavailable."""
    url = url_of(boards.places[0].listen)
    note(f"starting {len(boards.places)} nodes, which takes a few seconds; their page will be at {url}")
    await boards.start()
    return await boards.until_led()


def _beside(
    boards: LocalCluster, first: LocalNode, leader: str, agent: LocalAgent | None, *, as_json: bool
) -> list[asyncio.Task[None]]:
    """What goes on for a person: who leads, readings, and keys at a terminal."""
    tasks = [] if agent is None else [asyncio.create_task(agent.keep())]
    if as_json:
        return tasks
    tasks.append(asyncio.create_task(_tell_leader(boards, leader)))
    if agent is not None:
        tasks.append(asyncio.create_task(show_readings(first)))
    if sys.stdin.isatty():
        tasks.append(asyncio.create_task(_listen(boards)))
    return tasks


async def _tell_leader(boards: LocalCluster, told: str) -> None:
    """A line whenever another board leads."""
    while True:
        await asyncio.sleep(_LOOK_S)
        leader = await boards.leader()
        if leader is not None and leader != told:
            print_status(f"{one_line(leader)} leads now")
            told = leader


async def _listen(boards: LocalCluster) -> None:
    """Lines from the terminal."""
    lines: asyncio.Queue[str] = asyncio.Queue()
    loop = asyncio.get_running_loop()
    loop.add_reader(sys.stdin, lambda: lines.put_nowait(sys.stdin.readline()))
    try:
        while line := await lines.get():
            print_status(await run_keys(boards, line))
    finally:
        loop.remove_reader(sys.stdin)


async def run_keys(cluster: LocalCluster, keys: str) -> str:
    """Run a typed command such as k2, s2, p2 or c2. Returns the message for the user."""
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
    return f"{name} is paused, c{number + 1} lets it continue" if action == "p" else f"{name} continues"


async def _restart(cluster: LocalCluster, number: int) -> str:
    try:
        await cluster.restart(number)
    except ShoalError as error:
        return one_line(str(error))
    return f"{cluster.places[number].node_id} is back"


def _announce(boards: LocalCluster, leader: str, *, as_json: bool) -> None:
    nodes = [boards.nodes[number] for number in sorted(boards.nodes)]
    if as_json:
        print_status(json_document({"nodes": [node.fields() for node in nodes]}).decode())
        return
    for node in nodes:
        print_status(
            f"The board {one_line(node.node_id)} answers at {node.url}, its data is in {node.data_dir}"
        )
    print_status(f"{one_line(leader)} leads; append and read at any of them:")
    print_status(f'  {own_name()} append greetings said \'{{"text": "hello"}}\' --url {nodes[-1].url}')
    print_status(f"  {own_name()} read greetings --url {nodes[0].url}")
    if sys.stdin.isatty():
        print_status("k2 and Enter kill board 2, s2 starts it again, p2 pauses it, c2 lets it go on.")
    print_status("Ctrl-C stops them; the data stays.\n")
