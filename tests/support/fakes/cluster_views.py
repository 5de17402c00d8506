"""Builds the structs of `GET /v1/cluster` from the few fields that a test cares about."""

from __future__ import annotations

from typing import Any

import msgspec

from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.observe.cluster_view import Cluster, ClusterMember

_MEMBER = {
    "id": "a",
    "url": "",
    "role": "follower",
    "match_index": None,
    "lag": None,
    "alive": True,
    "addresses": [],
}
_CLUSTER = {
    **dict.fromkeys(("term", "commit_index", "applied_index", "last_index", "last_term"), 1),
    "cluster_id": "reef",
    "node_id": "a",
    "role": "leader",
    "leader": "a",
    "latest_level": LATEST_LEVEL,
    "members": [],
    "met": [],
    "disk_full": False,
    "removed": False,
    "status": "",
    "quorum": {"size": 1, "alive": 1, "margin": 0},
}


def member_view(**fields: Any) -> ClusterMember:
    """A member that is alive, unless `fields` say otherwise."""
    return msgspec.convert(_MEMBER | fields, ClusterMember)


def cluster_view(**fields: Any) -> Cluster:
    """The view of a healthy leader. The dictionaries in `members` need not be complete either."""
    members = [_MEMBER | each for each in fields.get("members", ())]
    return msgspec.convert(_CLUSTER | fields | {"members": members}, Cluster)
