"""`shoal up`: runs a node on this machine until Ctrl-C."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import click

from shoal.base.futures import cancel_and_wait
from shoal.config import load
from shoal.errors import ConfigError
from shoal.raft.membership import MEMBERS_MAX
from shoal.system.safe_output import forget_unprinted
from shoal_host.arguments.options import DEFAULT_URL, data_dir_option, examples, json_option
from shoal_host.commands.dev.up_cluster import up_cluster
from shoal_host.local.agent import LocalAgent, show_readings
from shoal_host.local.children import Child, discard
from shoal_host.local.cluster_layout import count_nodes, has_nats
from shoal_host.local.node import (
    STOP_S,
    Died,
    LocalNode,
    require_free,
    require_unused,
    start_node,
)
from shoal_host.local.own_token import OwnToken
from shoal_host.terminal.browser import open_in_browser
from shoal_host.terminal.exits import json_document, one_line
from shoal_host.terminal.output import note, own_name, print_status
from shoal_host.terminal.signals import ending_signals


@click.command(
    epilog=examples(
        "shoal up",
        "shoal up --agent --open --data-dir ./shoal-data",
        "shoal up --listen 127.0.0.1:4600 --json",
        "shoal up --nodes 3 --data-dir ./cluster",
        "shoal up --nodes 3 --jetstream --data-dir ./cluster-on-nats",
    )
)
@click.option(
    "--nodes", type=click.IntRange(1, MEMBERS_MAX), default=1, show_default=True, help="Nodes to start."
)
@click.option("--jetstream", is_flag=True, help="Also start three NATS servers, and keep the log on them.")
@data_dir_option
@click.option(
    "--listen",
    default="127.0.0.1:4589",
    envvar="SHOAL_LISTEN",
    show_envvar=True,
    show_default=True,
    metavar="HOST:PORT",
    help="The address of the node's HTTP API.",
)
@click.option("--agent", is_flag=True, help="Append this machine's readings once a second, and show them.")
@click.option(
    "--interval",
    type=click.FloatRange(0.1, 86_400),
    default=1.0,
    show_default=True,
    metavar="SECONDS",
    help="Time between the agent's readings.",
)
@click.option(
    "--archive",
    "archives",
    multiple=True,
    metavar="NAME=DIR",
    help="A directory to which the nodes can archive events; repeat it for several.",
)
@click.option("--open", "open_page", is_flag=True, help="Open the node's page in the browser.")
@click.option("--logs", is_flag=True, help="Show what shoald logs.")
@click.option("--from-make", is_flag=True, hidden=True, help="Adapt the hints to `make run`.")
@json_option
def up(
    *,
    nodes: int,
    jetstream: bool,
    data_dir: Path,
    listen: str,
    agent: bool,
    interval: float,
    archives: tuple[str, ...],
    open_page: bool,
    logs: bool,
    from_make: bool,
    as_json: bool,
) -> None:
    """Run a node or a cluster on this machine until Ctrl-C.

    The data stays in --data-dir, so the same command brings the nodes back. Several nodes use consecutive
    ports, starting with the --listen port. At a terminal, type k2 and Enter to kill node 2, s2 to start it
    again, p2 to pause it, and c2 to let it continue.

    With --json the first line, once all nodes are ready, is {"nodes": [{"id", "url", "pid", "data_dir"}]}.
    With --jetstream it also has "nats", which lists the same fields for each NATS server.
    """
    _require_same_cluster(data_dir, nodes, jetstream=jetstream)
    if archives:
        load({"archives": archives}, {}, None)  # report a mistake here, and not as the death of a node
        os.environ["SHOAL_ARCHIVES"] = ",".join(archives)
    on_output = _log if logs else discard
    if nodes > 1 or jetstream:
        up_cluster(
            data_dir.absolute(),
            listen,
            nodes,
            jetstream=jetstream,
            agent_interval_s=interval if agent else None,
            open_page=open_page,
            on_output=on_output,
            as_json=as_json,
        )
        return
    require_free(listen, "make run ARGS='--listen {}'" if from_make else "--listen {}")
    require_unused(data_dir)
    single = _SingleNode(
        data_dir.absolute(),
        listen,
        on_output,
        interval if agent else None,
        open_page=open_page,
        as_json=as_json,
    )
    try:
        asyncio.run(single.run())
    except Died as error:
        if as_json:
            raise
        # Print the error here, because the CLI's error handler would drop the line breaks in the node's output.
        note(f"shoal: {error}")
        sys.exit(error.exit_code)
    finally:
        forget_unprinted()


def _require_same_cluster(data_dir: Path, nodes: int, *, jetstream: bool) -> None:
    """Raise ConfigError if `data_dir` holds a cluster that the options do not describe."""
    if has_nats(data_dir):
        if not jetstream:
            raise ConfigError("--data-dir", f"{data_dir} holds a cluster on JetStream: add --jetstream")
        return  # On JetStream, the number of nodes may differ from run to run.
    existing = count_nodes(data_dir)
    if existing and jetstream:
        raise ConfigError(
            "--data-dir", f"{data_dir} holds a cluster without JetStream: choose another directory"
        )
    if existing not in {0, nodes}:
        raise ConfigError(
            "--nodes", f"{data_dir} holds a cluster of {existing} nodes, use --nodes {existing}"
        )


class _SingleNode:
    """Runs one node and, optionally, an agent that appends this machine's metrics to the node."""

    def __init__(
        self,
        data_dir: Path,
        listen: str,
        on_output: Callable[[str], None],
        interval_s: float | None,
        *,
        open_page: bool,
        as_json: bool,
    ) -> None:
        self._data_dir = data_dir
        self._listen = listen
        self._on_output = on_output
        self._interval_s = interval_s
        self._open_page = open_page
        self._as_json = as_json
        self._token = OwnToken(data_dir, os.environ.get("SHOAL_TOKEN"))
        self._child: Child | None = None
        self._agent: LocalAgent | None = None
        self._stop = asyncio.Event()

    async def run(self) -> None:
        """Run until a signal arrives. Raises Died if the node exits unexpectedly."""
        loop = asyncio.get_running_loop()
        for number in ending_signals():
            loop.add_signal_handler(number, self._signalled)
        starting = asyncio.create_task(start_node(self._data_dir, self._listen, self._token, self._on_output))
        try:
            if await self._unless_stopped(starting):
                node = starting.result()
                self._child = node.child
                await self._watch(node)
        finally:
            await self._stop_all()

    def _signalled(self) -> None:
        if self._stop.is_set():  # a second Ctrl-C kills the children at once
            if self._agent is not None:
                self._agent.kill()
            if self._child is not None:
                self._child.kill()
        self._stop.set()

    async def _watch(self, node: LocalNode) -> None:
        tasks = []
        if self._interval_s is not None:
            self._agent = LocalAgent(node, self._interval_s, self._on_output)
            await self._agent.start()
            tasks.append(asyncio.create_task(self._agent.supervise()))
        self._announce(node)
        if self._open_page:
            open_in_browser(node.url)
        if self._interval_s is not None and not self._as_json:
            tasks.append(asyncio.create_task(show_readings(node)))
        ended = asyncio.create_task(node.child.ended())
        try:
            if await self._unless_stopped(ended):
                raise Died(node.child, ended.result())
        finally:
            await cancel_and_wait(*tasks)

    async def _unless_stopped(self, task: asyncio.Task[LocalNode] | asyncio.Task[int]) -> bool:
        """Wait for `task` or a signal. If the signal comes first, cancel the task and return false."""
        stopping = asyncio.create_task(self._stop.wait())
        await asyncio.wait((task, stopping), return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if task.done() and not self._stop.is_set():
            return True
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        return False

    async def _stop_all(self) -> None:
        """Stop the agent before the node, so that the agent can append its remaining readings."""
        self._stop.set()
        if self._agent is not None:
            await self._agent.stop()
        if self._child is not None:
            await self._child.stop(STOP_S)
        self._token.revoke()

    def _announce(self, node: LocalNode) -> None:
        if self._as_json:
            print_status(json_document({"nodes": [node.fields()]}).decode())
            return
        print_status(f"The node {one_line(node.node_id)} listens at {node.url}")
        print_status(f"Its data is in {node.data_dir}")
        stream = f" board-{node.node_id}" if self._interval_s is not None else ""
        url = "" if node.url == DEFAULT_URL else f" --url {node.url}"
        print_status(f"Follow it from another terminal: {own_name()} tail{stream}{url}")
        print_status("Ctrl-C stops the node; the data stays.\n")


def _log(line: str) -> None:
    note(one_line(line))
