"""The body of `GET /v1/cluster`, which a node sends and rates, and the commands decode."""

from __future__ import annotations

import msgspec


class CatchingUp(msgspec.Struct, frozen=True):
    """How far a member has caught up, as only the leader knows. `step` is `copy`, `check` or `log`."""

    step: str
    percent: int
    stalled: bool


class ClusterMember(msgspec.Struct, frozen=True):
    """A member of the cluster. `alive` is true if the responding node received a message from it in the last 1.25 s.

    `match_index` is the member's last log entry, and `lag` is the number of committed entries that the member lacks.
    Only the leader knows these two values. `latest_level` is the latest feature level that the member supported when
    the responding node last heard from it, or 0 if that is unknown.
    """

    id: str
    url: str
    role: str
    match_index: int | None
    lag: int | None
    alive: bool
    addresses: list[str]
    latest_level: int = 0
    progress: CatchingUp | msgspec.UnsetType = msgspec.UNSET


class Quorum(msgspec.Struct, frozen=True):
    """The state of the quorum. `size` is how many voters an append needs, and `alive` is how many voters are alive.

    `margin` is the number of further voters that may fail. If it is negative, the cluster cannot store events.
    """

    size: int
    alive: int
    margin: int


class DiscoveredNode(msgspec.Struct, frozen=True):
    """A node that was discovered on the network and is not a member.

    `empty` is true if the node has no data. Only such a node can be added to the cluster. `key_hash` is the
    fingerprint of its key.
    """

    id: str
    addresses: list[str]
    empty: bool
    key_hash: str = ""


class NatsReplicas(msgspec.Struct, frozen=True):
    """The NATS servers that store the log of a node in JetStream mode.

    `margin` is the number of further servers that may fail. It is negative while JetStream does not respond. `missing`
    names the servers that are down or far behind.
    """

    servers: int
    margin: int
    missing: tuple[str, ...] = ()


class Cluster(msgspec.Struct, frozen=True):
    """The cluster, as the responding node sees it.

    - `met`: the discovered nodes that are not members.
    - `removed`: true if this node is no longer a member.
    - `status`: what is wrong with the node; empty if nothing is.
    - `conflict`: an identity conflict and its remedy. The cause is a cloned memory card or a move to other hardware.
    - `forked`: the members that have acknowledged events which the cluster lacks, and so no longer take part.
    - `disputed`: the members with other events than the responding node, while it is open which side has a quorum.
    - `mode`: `single`, `cluster` or `jetstream`. With `jetstream`, the members are the nodes that are running.
    - `nats`: with `jetstream`, the NATS servers that store the log, and how many more of them may fail.
    - `latest_level`: the latest feature level that the responding node supports.
    - `version`: the version of shoal that the responding node runs.
    - `plain_http`: true if the responding node has a cluster's certificate, but serves other machines without HTTPS.
    - `authorities`: the SHA-256 fingerprints of the authorities whose nodes the responding node accepts.
    - `invites`: true if the responding member is a service, or was set up by an invitation.
    - `history`: the history id of the store that the header `Shoal-Store` names, or empty if that store is missing.
    - `lineage`: names for that history and its origins. Two nodes have the same store if they share such a name.
    """

    cluster_id: str
    node_id: str
    role: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    last_term: int
    members: list[ClusterMember]
    quorum: Quorum
    met: list[DiscoveredNode]
    disk_full: bool
    removed: bool
    status: str
    conflict: str = ""
    forked: list[str] = []
    disputed: list[str] = []
    mode: str = ""
    nats: NatsReplicas | None = None
    latest_level: int = 0
    version: str = ""
    plain_http: bool = False
    joining: bool = False
    authorities: list[str] = []
    invites: bool = False
    history: str | msgspec.UnsetType = msgspec.UNSET
    lineage: list[str] | msgspec.UnsetType = msgspec.UNSET
