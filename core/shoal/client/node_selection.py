"""Chooses the node for the next request: the leader if the request needs it, otherwise round robin."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from shoal.base.backoff import backoff
from shoal.client.releases import require_release


class Member(msgspec.Struct):
    """A member in a `NodeView`."""

    id: str
    url: str = ""
    role: str = ""
    alive: bool = True
    latest_level: int = 0


class NodeView(msgspec.Struct):
    """The part of `GET /v1/cluster` that a client needs."""

    members: list[Member]
    cluster_id: str = ""
    node_id: str = ""
    leader: str | None = None
    removed: bool = False
    latest_level: int = 0
    version: str = ""
    history: str | None = None
    """The history id of the store that the request has named. It is "" if the node lacks that store."""
    lineage: list[str] = []

    def require_release(self, url: str) -> None:
        """Raise OutdatedNode if the node at `url` is too old, or the leader is, to which it passes requests on."""
        require_release(url, self.latest_level, self.version)
        for member in self.members:
            if member.id == self.leader and member.latest_level:  # 0 means that it is not known yet
                require_release(f"{member.id}, the leader of {url},", member.latest_level)


class Identity(NamedTuple):
    """A node's cluster, which is "" if the node does not name it, and whether the node accepts the client's token."""

    cluster_id: str
    accepts: bool = True
    members: int = 0

    def objection(self, chosen: Identity) -> str:
        """Return why a client that has `chosen` must not use this node, or "" if it may."""
        if chosen.accepts and not self.accepts:
            return "refuses the token that other nodes accept"
        return "" if self.cluster_id == chosen.cluster_id else "belongs to another cluster"


def choose_cluster(found: Sequence[Identity], known_id: str | None) -> Identity:
    """Prefer the known cluster, then the one at most addresses, one that accepts the token, and the largest."""
    ids = [each.cluster_id for each in found]
    return max(
        found, key=lambda it: (it.cluster_id == known_id, ids.count(it.cluster_id), it.accepts, it.members)
    )


class Endpoint:
    """A node's URL, id and backoff state. `given` is true if the URL was passed to `connect`, not discovered."""

    __slots__ = ("avoid_until_ms", "failures", "given", "identity", "node_id", "url", "view")

    def __init__(self, url: str, *, given: bool = True, node_id: str | None = None) -> None:
        self.url = url
        self.given = given
        self.node_id = node_id
        self.identity: Identity | None = None
        """What the node has said about its cluster. It is None until then, and again after each failure."""
        self.view: NodeView | None = None
        """The response from which `identity` was last taken, unless that was an error."""
        self.failures = 0
        self.avoid_until_ms = 0


class NodePool:
    """The nodes that a client can use: those passed to `connect`, and the current members of their cluster.

    After a failure, a node is avoided for `backoff_ms`. The time doubles with each failure, up to `max_backoff_ms`.
    """

    def __init__(self, urls: Sequence[str], *, backoff_ms: int = 1_000, max_backoff_ms: int = 30_000) -> None:
        self._nodes = [Endpoint(url) for url in urls]
        self._backoff_ms = backoff_ms
        self._max_backoff_ms = max_backoff_ms
        self._turn = 0
        """The index in `_nodes` at which the round robin continues."""
        self._leader_id: str | None = None
        self.were_reached = False
        """Whether a node has ever responded, which shows that the addresses are right."""

    def __len__(self) -> int:
        return len(self._nodes)

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(self._nodes)

    @property
    def has_no_alternative(self) -> bool:
        """Whether there is only one node, or all have failed, so that giving up early on one gains nothing."""
        return len(self._nodes) == 1 or all(node.failures for node in self._nodes)

    def pick(
        self,
        now_ms: int,
        tried: Collection[Endpoint] = (),
        busy: Collection[Endpoint] = (),
        *,
        leader_first: bool = False,
    ) -> Endpoint:
        """Choose the node for the next attempt, in round-robin order.

        The preferences, strongest first, are:

        - A node that is not in `busy`.
        - A node that is not in backoff. If all are in backoff, the node whose backoff ends first.
        - A node that is not in `tried`.
        - The leader, if `leader_first` is set.
        """
        if leader_first and not tried and not busy and self._leader_id is not None:
            for index, node in enumerate(self._nodes):  # fast path for the first attempt of a write
                if node.node_id == self._leader_id and node.avoid_until_ms <= now_ms:
                    self._turn = (index + 1) % len(self._nodes)
                    return node
        rotated = self._nodes[self._turn :] + self._nodes[: self._turn]
        rotated = [node for node in rotated if node not in busy] or rotated
        available = [node for node in rotated if node.avoid_until_ms <= now_ms]
        fresh = [node for node in available if node not in tried]
        if leader_first and self._leader_id is not None:
            fresh.sort(key=lambda node: node.node_id != self._leader_id)
        choice = (fresh or available or [min(rotated, key=lambda node: node.avoid_until_ms)])[0]
        self._turn = (self._nodes.index(choice) + 1) % len(self._nodes)
        return choice

    def has_untried(self, now_ms: int, tried: Collection[Endpoint]) -> bool:
        """Return whether an untried node is available, in which case a retry needs no pause."""
        return any(node.avoid_until_ms <= now_ms and node not in tried for node in self._nodes)

    def by_availability(self, now_ms: int) -> list[Endpoint]:
        """Returns all nodes, the available ones first, without advancing the round robin."""
        return sorted(self._nodes, key=lambda node: max(node.avoid_until_ms, now_ms))

    def failed(self, node: Endpoint, now_ms: int) -> None:
        """Record a failure of `node`, and avoid the node for a time that grows with each consecutive failure."""
        node.failures += 1
        node.identity = None  # another node may come up at this address
        self._avoid(node, now_ms + int(backoff(node.failures, self._backoff_ms, self._max_backoff_ms)))

    def without_leader(self, node: Endpoint, now_ms: int, leader_id: str | None = None) -> None:
        """Record that `node` cannot reach a leader, and avoid that node for about the length of an election.

        If the node's response named a leader, pass it as `leader_id`. The client may still be able to reach that leader
        directly.
        """
        self._avoid(node, now_ms + self._backoff_ms)
        if leader_id is not None and leader_id != node.node_id:
            self._leader_id = leader_id

    def _avoid(self, node: Endpoint, until_ms: int) -> None:
        node.avoid_until_ms = until_ms
        if node.node_id == self._leader_id:
            self._leader_id = None

    def responded(self, node: Endpoint, node_id: str | None = None, role: str | None = None) -> None:
        """Mark `node` as available after a response, and record the node id and role if the response included them."""
        self.were_reached = True
        node.failures = 0
        node.avoid_until_ms = 0
        if node_id is None:
            return
        # A follower passes on the headers of the leader, and must not be mistaken for it.
        if node.node_id != node_id and all(each.node_id != node_id for each in self._nodes):
            node.node_id = node_id
        if role == "leader":
            self._leader_id = node_id
        elif self._leader_id == node_id:
            self._leader_id = None

    def update_members(self, members: Mapping[str, str], leader_id: str | None) -> None:
        """Update the pool from `members`, which maps the node id of each cluster member to its URL.

        A node that is reachable at a URL passed to `connect` is not added again under a second URL.
        """
        known = {node.url: node for node in self._nodes}
        kept = [node for node in self._nodes if node.given]
        reachable = {node.node_id for node in kept if not node.failures}
        for node_id, url in members.items():
            node = known.get(url)
            if node is not None and node.given:
                node.node_id = node_id
            elif node_id not in reachable:
                node = node or Endpoint(url, given=False)
                node.node_id = node_id
                kept.append(node)
        self._nodes = kept
        self._leader_id = leader_id
