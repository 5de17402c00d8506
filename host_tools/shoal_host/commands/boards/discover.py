"""`shoal discover`: lists the nodes that this machine can discover."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

import click

from shoal.base.futures import cancel_and_wait
from shoal.errors import ConfigError
from shoal_host.arguments.amounts import DurationIn
from shoal_host.arguments.options import examples, json_option
from shoal_host.terminal.output import note, print_json, print_table
from shoal_host.terminal.progress import ProgressBar

if TYPE_CHECKING:
    from shoal.cluster.discovery.beacon import Peer
    from shoal.config import Config

_POLL_S: Final = 0.2
_WITHOUT_SECRET: Final = {"discovery.methods": "mdns"}
"""The settings to fall back on if no secret is given. Multicast announcements cannot be checked without it."""


@click.command(
    epilog=examples(
        "shoal discover",
        "shoal discover --secret-file ./secret",
        "shoal discover --discovery mdns --for 3 --json",
    )
)
@click.option("--config", metavar="FILE", envvar="SHOAL_CONFIG", show_envvar=True, help="shoald's TOML file.")
@click.option("--discovery", metavar="LIST", help="Comma-separated methods: multicast, mdns, k8s.")
@click.option("--secret-file", metavar="FILE", help="File with the secret that signs the beacons.")
@click.option(
    "--for",
    "listen_s",
    type=DurationIn("s", 0.1, 600),
    metavar="SECONDS",
    help="How long to listen. The default is the beacon interval plus one second.",
)
@json_option
def discover(
    *,
    config: str | None,
    discovery: str | None,
    secret_file: str | None,
    listen_s: float | None,
    as_json: bool,
) -> None:
    """Find nodes on the network and list them by cluster.

    It sends nothing except mDNS and DNS queries. Multicast announcements are signed, so pass the cluster's
    secret to see them. The SHOAL_DISCOVERY_... variables of shoald apply here too.

    With --json it prints one document: {"clusters": [{"cluster_id", "boards": [{"node_id", "addresses", "method"}]}],
    "addresses"}. The top-level `addresses` lists addresses that were found without a node name.
    """
    from shoal.__main__ import read_config
    from shoal.cluster.discovery.discovery import read_secret

    given = {"discovery.methods": discovery, "discovery.secret_file": secret_file}
    try:
        settings = read_config({"config": config, "mode": "cluster"} | given, os.environ)
    except ConfigError as error:
        if error.key != "discovery.secret" or discovery is not None:
            raise
        settings = read_config({"config": config, "mode": "cluster"} | given | _WITHOUT_SECRET, os.environ)
        if not as_json:
            note(
                "shoal: without the secret, only nodes that use mDNS are found; to find all, pass --secret-file FILE"
            )
    duration_s = listen_s or settings.discovery.interval_ms / 1000 + 1
    secret = read_secret(settings.discovery)
    peers, addresses = asyncio.run(listen(settings, secret, duration_s))
    if as_json:
        print_json({"clusters": _clusters(peers), "addresses": addresses})
        return
    named = [
        (peer.cluster_id or "none yet", peer.node_id, " ".join(peer.addresses), peer.method) for peer in peers
    ]
    rows = [*sorted(named), *(("", "", address, "") for address in addresses)]
    if rows:
        print_table(("cluster", "board", "addresses", "method"), rows)
    else:
        methods = settings.discovery.methods
        hint = "the nodes must use the same method, on this network"
        if "multicast" in methods:
            hint = "the secret, group and port must match those of the nodes"
        note(f"no node was found in {duration_s:g} s by {', '.join(methods) or 'no method'}: {hint}")


async def listen(config: Config, secret: bytes, duration_s: float) -> tuple[list[Peer], list[str]]:
    """Run discovery for `duration_s`, and return the nodes found and any addresses of unidentified nodes.

    Raises OSError.
    """
    from shoal.base.clock import SystemClock
    from shoal.cluster.discovery.discovery import Discovery

    discovery = Discovery(config, None, secret, SystemClock())
    listening = asyncio.create_task(discovery.run())
    try:
        with ProgressBar("nodes found") as work, suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                while True:
                    work.advance(len(discovery.peers()) - work.done)
                    await asyncio.sleep(_POLL_S)
        peers = discovery.peers()
        named = {address for peer in peers for address in peer.addresses}
        return peers, [address for address in discovery.addresses() if address not in named]
    finally:
        await cancel_and_wait(listening)


def _clusters(peers: Sequence[Peer]) -> list[dict[str, Any]]:
    ordered = sorted(peers, key=lambda peer: (peer.cluster_id, peer.node_id))
    return [
        {
            "cluster_id": cluster_id,
            "boards": [
                {"node_id": peer.node_id, "addresses": peer.addresses, "method": peer.method}
                for peer in group
            ],
        }
        for cluster_id, group in groupby(ordered, key=lambda peer: peer.cluster_id)
    ]
