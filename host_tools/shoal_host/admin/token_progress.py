"""Waits for the creation or revocation of an access token to reach all nodes of a cluster."""

# `shoal tokens` with --data-dir only edits the file `tokens.json`. The running node notices the edit, passes it to the
# cluster, and writes its progress into a second file, the `TokenRecord`, which this module polls:
# - `seen` has the ids that the node has found in `tokens.json`. A revoked id stays until the cluster has recorded the
#   revocation.
# - `unshared` has the ids whose creation or revocation has not reached the cluster.
# - `waits_for` names the nodes whose own `tokens.json` may still be out of date.

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shoal.security.token_record import TokenRecord, load_record
from shoal.system.node_files import CACHE
from shoal_host.local.data_dir import in_use
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note

_POLL_S: Final = 0.1
_STARTUP_S: Final = 5.0


def shares_tokens(
    data_dir: Path, now_s: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
) -> bool:
    """Return whether the node belongs to a cluster that replicates its access tokens. Raises ConfigError.

    The answer comes from a file that the node writes. A node that has just joined may not have written the file yet, so
    this function waits a few seconds for it.
    """
    until_s = now_s() + _STARTUP_S
    while (record := load_record(data_dir)) is None:
        # Waiting is of use only for a node that runs and belongs to a cluster.
        if now_s() >= until_s or not (
            (_on_jetstream(data_dir) or other_nodes(data_dir)) and in_use(data_dir)
        ):
            return False
        sleep(_POLL_S)
    return record.shared


def _on_jetstream(data_dir: Path) -> bool:
    # Only a node whose log is in JetStream has this marker file.
    return (data_dir / CACHE).exists()


def other_nodes(data_dir: Path) -> str:
    """Return the comma-separated names of the node's known peers, or "" for a standalone node."""
    from shoal.peers.known_peers import load_peers

    return ", ".join(one_line(peer.node_id) for peer in load_peers(data_dir))


def wait_for_all_nodes(
    data_dir: Path,
    token_id: str,
    *,
    made: bool,
    patience_s: float,
    now_s: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> bool:
    """Wait until all nodes know that a token was created (`made=True`) or revoked (`made=False`).

    Prints the outstanding nodes whenever that list changes. Returns False if `patience_s` seconds pass first, or if the
    local node is not running. Raises ConfigError.
    """
    what = "has the token" if made else "refuses the token"
    if not in_use(data_dir):
        note(
            f"this node is not running: {other_nodes(data_dir) or 'the others'} get the change when this node starts"
        )
        if _on_jetstream(data_dir):
            note(
                "the change is lost if the data directory is deleted before this node starts: "
                "run the command on a node that is running"
            )
        return False
    until_s = now_s() + patience_s
    reported = ""
    while waiting := _pending_nodes(load_record(data_dir) or TokenRecord(), token_id, made=made):
        if waiting != reported:
            note(f"this node {what}; waiting for {waiting}")
            reported = waiting
        if now_s() >= until_s:
            return False
        sleep(_POLL_S)
    if not _on_jetstream(data_dir):
        note(f"every node of the cluster {what}")
        return True
    # Make no claim about disconnected nodes. A JetStream cluster has no member list that says which nodes still belong
    # to it.
    note(f"every node that is connected to NATS {what}")
    if not made:
        note("a node that is cut off from NATS accepts it for local reads for up to five minutes")
    return True


def _pending_nodes(record: TokenRecord, token_id: str, *, made: bool) -> str:
    """Describe the nodes that have yet to apply the token's creation or revocation. Return "" if there are none."""
    # Either the change has not reached the cluster, or this node's record does not show it yet: a new token must be in
    # `seen`, and a revoked one must have left it.
    if token_id in record.unshared or (token_id in record.seen) is not made:
        return "a majority of the nodes to agree"
    return ", ".join(one_line(node_id) for node_id in record.waits_for)
