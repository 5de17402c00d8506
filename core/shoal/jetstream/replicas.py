"""Works out how many of the NATS servers that store the streams may still fail, without I/O."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Final

import msgspec

from shoal.base.findings import Finding
from shoal.base.text import escape_lines
from shoal.jetstream.requirements import Document

SILENT_NS: Final = 4_000_000_000
"""A server counts as missing after this silence. It responds to the stream's leader once a second."""
LAG_MAX: Final = 1_000
"""A server that is further behind counts as missing, because it cannot acknowledge a new message soon."""


class Replicas(msgspec.Struct, frozen=True):
    """`servers` store the log, and `margin` more of them may fail. It is negative while JetStream does not respond."""

    servers: int
    margin: int
    missing: tuple[str, ...] = ()

    def warning(self) -> Finding | None:
        """Return what the operator should know and do, or None if no server is missing."""
        if not self.missing:
            return None
        left = f"{self.margin} more may fail" if self.margin > 0 else "no further server may fail"
        what = (
            f"the replica of the log or its copies on the NATS server {', '.join(self.missing)} is down or behind, "
            f"and {left}"
        )
        remedy = "Bring that server back, and restart no other until it has caught up"
        return Finding("nats-replica", "warning", what, remedy)


def replicas_of(streams: Sequence[Document]) -> Replicas:
    """Summarise the responses to `STREAM.INFO` for the log and the bucket. The stream that is worse off counts."""
    each = [_of_stream(info) for info in streams]
    missing = sorted({name for stream in each for name in stream.missing})
    return Replicas(each[0].servers, min(stream.margin for stream in each), tuple(missing))


def _of_stream(info: Document) -> Replicas:
    servers = info["config"]["num_replicas"]
    cluster = info.get("cluster") or {}
    if servers == 1:
        return Replicas(1, 0)
    if not cluster.get("leader"):  # only the leader hears from the other servers
        return Replicas(servers, -1)
    peers = cluster.get("replicas") or ()
    missing = [
        escape_lines(peer["name"]) for peer in peers if not _follows(peer, is_new=_has_new_leader(info))
    ]
    alive = 1 + len(peers) - len(missing)
    # A server that was removed from the cluster is not listed at all.
    missing += ["that was removed"] * (1 + len(peers) < servers)
    return Replicas(servers, alive - (servers // 2 + 1), tuple(missing))


def _has_new_leader(info: Document) -> bool:
    """Whether the stream's leader was elected so recently that it need not have heard from every server."""
    since = info["cluster"].get("leader_since")
    now = info.get("ts")
    if not since or not now:  # a follower has responded, which NATS allows only around an election
        return True
    return (datetime.fromisoformat(now) - datetime.fromisoformat(since)).total_seconds() < SILENT_NS / 1e9


def _follows(peer: Document, *, is_new: bool) -> bool:
    """Return whether a server keeps up with the stream's leader. `is_new` says that the leader was just elected."""
    # `current` alone is no measure, because it is false whenever a message is on its way to that server.
    # `active` is the time in nanoseconds since the leader last heard from it, or 0 if it never has.
    heard = is_new or peer.get("current") or peer.get("active", 0) > 0
    in_time = peer.get("active", 0) < SILENT_NS and peer.get("lag", 0) <= LAG_MAX
    return bool(heard and in_time and not peer.get("offline"))
