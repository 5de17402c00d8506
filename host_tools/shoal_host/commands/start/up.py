"""`shoal up`: runs a node on this machine until Ctrl-C."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from functools import partial
from pathlib import Path
from typing import Final

import click

from shoal.base.portable.machine import require_posix
from shoal.config import load
from shoal.errors import ConfigError
from shoal.raft.membership import MEMBERS_MAX
from shoal.system.log_rate_limit import AUDIT_LOGGER
from shoal_host.arguments.amounts import DurationIn
from shoal_host.arguments.options import DEFAULT_URL, data_dir_option, examples, json_option
from shoal_host.commands.start.up_cluster import UpOptions, up_cluster
from shoal_host.local.agent import show_readings
from shoal_host.local.children import discard
from shoal_host.local.cluster_layout import count_nodes, has_nats
from shoal_host.local.foreground import Foreground
from shoal_host.local.node import STOP_S, LocalNode, ProcessExited, require_free, require_unused, start_node
from shoal_host.local.own_token import OwnToken
from shoal_host.terminal.browser import open_in_browser
from shoal_host.terminal.exits import json_document, one_line
from shoal_host.terminal.output import note, own_name, print_status

_WARNING: Final = re.compile(r'(\S+ \S+ |\{"time":[\d.]+,"level":")(warning|error|critical)\b', re.IGNORECASE)
"""Matches the start of a log line that needs attention, in the text format and in the JSON format."""
_AUDIT: Final = re.compile(
    r'(\S+ \S+ INFO +|\{"time":[\d.]+,"level":"info","logger":")' + re.escape(AUDIT_LOGGER)
)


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
    type=DurationIn("s", 0.1, 86_400),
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
@click.option(
    "--logs",
    is_flag=True,
    help="Show all that shoald logs. A terminal shows the audit log anyway, and the warnings of a single node.",
)
@click.option("--from-make", is_flag=True, hidden=True, help="Print hints that refer to `make run`.")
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
    require_posix("`shoal up`")
    _require_same_cluster(data_dir, nodes, jetstream=jetstream)
    if archives:
        # Validate now, so that a bad option does not show up as a crashed node.
        load({"archives": archives}, {}, None)
        os.environ["SHOAL_ARCHIVES"] = ",".join(archives)
    is_cluster = nodes > 1 or jetstream
    # A cluster reports its failures in its own words, and a script might never read stderr.
    without_logs = partial(_log_important, warnings=not is_cluster) if sys.stderr.isatty() else discard
    options = UpOptions(interval if agent else None, _log if logs else without_logs, open_page, as_json)
    if is_cluster:
        up_cluster(data_dir.absolute(), listen, nodes, options, jetstream=jetstream)
        return
    require_free(listen, "make run ARGS='--listen {}'" if from_make else "--listen {}")
    require_unused(data_dir)
    foreground = Foreground()
    try:
        foreground.run(_run_single(foreground, data_dir.absolute(), listen, options))
    except ProcessExited as error:
        if as_json:
            raise
        # Print the error here, because the CLI's error handler would drop the line breaks in the node's output.
        note(f"shoal: {error}")
        sys.exit(error.exit_code)


def _require_same_cluster(data_dir: Path, nodes: int, *, jetstream: bool) -> None:
    """Raise ConfigError if the cluster in `data_dir` differs from what `nodes` and `jetstream` ask for."""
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


async def _run_single(foreground: Foreground, data_dir: Path, listen: str, options: UpOptions) -> None:
    """Run one node, and its agent if requested. Raises ProcessExited if the node exits."""
    token = OwnToken(data_dir, os.environ.get("SHOAL_TOKEN"))
    foreground.add(partial(asyncio.to_thread, token.revoke))
    node = await start_node(data_dir, listen, token, options.on_output)
    foreground.add(partial(node.child.stop, STOP_S), node.child.kill)
    if options.agent_interval_s is not None:
        await foreground.start_agent(node, options.agent_interval_s, options.on_output)
    _announce(node, options)
    if options.open_page:
        open_in_browser(node.url)
    if options.agent_interval_s is not None and not options.as_json:
        foreground.tasks.start(show_readings(node))
    raise ProcessExited(node.child, await node.child.ended())


def _announce(node: LocalNode, options: UpOptions) -> None:
    if options.as_json:
        print_status(json_document({"nodes": [node.fields()]}).decode())
        return
    print_status(f"The node {one_line(node.node_id)} listens at {node.url}")
    print_status(f"Its data is in {node.data_dir}")
    stream = f" board-{node.node_id}" if options.agent_interval_s is not None else ""
    url = "" if node.url == DEFAULT_URL else f" --url {node.url}"
    print_status(f"Follow it from another terminal: {own_name()} tail{stream}{url}")
    print_status("Ctrl-C stops the node; the data stays.\n")


def _log(line: str) -> None:
    note(one_line(line))


def _log_important(line: str, *, warnings: bool) -> None:
    if _AUDIT.match(line) or (warnings and _WARNING.match(line)):
        _log(line)
