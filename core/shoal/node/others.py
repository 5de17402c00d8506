"""What a node needs to know of the other members of its cluster, apart from the log."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from shoal.errors import NoLeader, ShoalError


class Others:
    """The other members. This class describes a node that has none, and each kind of cluster has a subclass."""

    refused: Collection[str] = ()
    """The nodes that are refused for their release, but that the log may name as its leader."""

    def feature_levels(self) -> Mapping[str, int]:
        """Map each other member to the highest feature level that it supports, or to 0 if it has not connected."""
        return {}

    def archives(self) -> Mapping[str, tuple[str, ...] | None]:
        """Map each other member that can lead to the names of its archives, or to None if it has not connected."""
        return {}

    def is_running(self, node_id: str) -> bool:
        """Return whether another node is a member, and has been heard from lately."""
        return node_id in self.feature_levels()

    def is_transferring(self) -> bool:
        """Return whether a large message is on its way to or from another member, so that writes may be slow."""
        return False

    def rtt_ms(self, node_id: str) -> float | None:  # noqa: ARG002 - subclasses use it
        """Return the usual round-trip time to a member, or None if it is not known."""
        return None

    def why_leaderless(self) -> ShoalError:
        """Return the error that explains why there is no leader."""
        return NoLeader("there is no leader: too few nodes of the cluster can reach each other")

    def send(self, node_id: str, message: Any) -> None:
        """Send a small message to a member, if it can be reached."""
