"""Presents a standalone node as a cluster with one member, so that the routes need no special case."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

from shoal.errors import InvalidRequest, Unavailable
from shoal.model.machine.feature_levels import LATEST_LEVEL

if TYPE_CHECKING:
    from shoal.http.protocol.context import ServedNode


class SingleNode:
    """Implements `ServedCluster` for a single node."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node

    @property
    def members(self) -> NoReturn:
        """Raise InvalidRequest, because a standalone node has no membership to change."""
        _refuse()

    def view(self) -> dict[str, Any]:
        """Return the body of `GET /v1/cluster`, which lists this node as the leader and only member."""
        info = self._node.info()
        names = ("cluster_id", "node_id", "role", "term", "commit_index", "applied_index")
        own = {
            "id": info["node_id"],
            "url": "",
            "role": "leader",
            "match_index": info["commit_index"],
            "lag": 0,
            "alive": True,
            "addresses": [],
            "latest_level": LATEST_LEVEL,
        }
        return {name: info[name] for name in names} | {
            "leader": info["node_id"],
            "last_index": info["commit_index"],
            "last_term": info["term"],
            "members": [own],
            "quorum": {"size": 1, "alive": 1, "margin": 0},
            "met": [],
            "disk_full": bool(info.get("disk_full")),
            "removed": False,
            "status": "",
        }

    def why_unavailable(self) -> Unavailable | None:
        """Return None: a standalone node is never unavailable because of other nodes."""
        return None

    def is_transferring(self) -> bool:
        """Return False, because there is no other member."""
        return False

    @property
    def peer_port(self) -> int | None:
        """Always None, because no other node connects to this one."""
        return None

    @property
    def lag_ms(self) -> int:
        """Always 0, because the node is its own leader."""
        return 0

    def stats(self) -> dict[str, float]:
        """Return the cluster metrics of a leader without followers."""
        info = self._node.info()
        return {
            "is_leader": 1.0,
            "term": info["term"],
            "commit_index": info["commit_index"],
            "applied_index": info["applied_index"],
            "lag_seconds": 0.0,
            "peers_connected": 0,
            "quorum_margin": 0,
        }

    async def accept(self, node_id: str) -> None:  # noqa: ARG002 - required by ServedCluster
        """Raises InvalidRequest. Approving a member's new hardware applies only to clusters."""
        _refuse()


def _refuse() -> NoReturn:
    raise InvalidRequest(
        "this node is not in a cluster: to add nodes, restart it with mode = cluster and a certificate for its "
        "current cluster id and node id; the node keeps its data"
    )
