"""Says what to do when NATS has lost entries that a node still has, without I/O.

No advice deletes anything, because the node and the stream may each hold events that the other lacks.
"""

from __future__ import annotations

from collections.abc import Iterable

from shoal.base.text import escape_lines
from shoal.jetstream.peers import Status


def _refill(node: str, url: str, cluster_id: str) -> str:
    return (
        f"refill NATS from {node}: run `shoal backup FILE --local --url {url or 'URL'}`, stop all nodes, run "
        f"`shoal restore FILE --nats URLS --nats-monitor MONITORS --cluster-id {cluster_id}`, and start the nodes "
        "with new data directories. Keep the old ones"
    )


def describe_loss(node: Status, cluster_id: str) -> str:
    """Describe a node whose entries the stream lacks or contradicts."""
    name = node.node_id
    return escape_lines(
        f"NATS has lost entries that the node {name} has, so nothing is acknowledged: {node.lost}. "
        f"Give NATS its data back, or {_refill(name, node.url, cluster_id)}. "
        f"If the log was replaced on purpose, stop {name} and move its data directory aside"
    )


def describe_lead(node: Status, read: int, cluster_id: str) -> str:
    """Describe a node that has more entries than the `read` ones that this node has found in the stream."""
    return escape_lines(
        f"the node {node.node_id} has {node.applied_index} entries, and only {read} were found in NATS so far. "
        f"If this lasts, NATS has lost entries: give it its data back, or "
        f"{_refill(node.node_id, node.url, cluster_id)}. "
        f"To do without those entries, stop {node.node_id} and restart this node"
    )


def describe_gap(wanted: int, cluster_id: str) -> str:
    """Describe a stream that no longer has the node's next entry, and no copy in its place."""
    return (
        f"NATS has lost entry {wanted}, so this node waits for a copy of the databases. Start a node that has that "
        f"entry, and it stores one. If there is none, {_refill('the node with the most entries', '', cluster_id)}"
    )


def furthest(nodes: Iterable[Status]) -> Status | None:
    """Return the node with the most entries, or None if there is no node."""
    return max(nodes, key=lambda node: (node.applied_index, node.node_id), default=None)
