"""Gives a cluster its past.

board-1 founds the cluster, and board-2 and board-3 join it. Then board-4 replaces board-1 and leads, and board-2 gets a
new key. Megabytes of events are appended between these steps, and retention removes some of them.
"""

from __future__ import annotations

from pathlib import Path

from shoal.raft.entries import MESSAGE_BYTES
from tests.support.aged.boards import Board, NotYet, expect
from tests.support.aged.checks import POLICY, SUBSCRIPTION, lead, settle
from tests.support.aged.cluster import CLUSTER_ID, STREAMS, Cluster
from tests.support.waiting import anything, eventually_sync

COMPLETE = 16 * 1024 * 1024
"""A size of journal segments at which the first one holds the whole history."""
COMPACTED = 64 * 1024
LEADER = "board-4"
KEPT_BY_RETENTION = 50


def age(home: Path, segment_bytes: int, release: Path | None) -> Cluster:
    """Return a stopped cluster that has lived through its past with `release`."""
    cluster = Cluster(home, segment_bytes, release)
    try:
        _found(cluster)
        for name in ("board-2", "board-3", LEADER):
            cluster.add(cluster.new_board(name))
            settle(cluster)
            if name != "board-3":
                cluster.write_much(STREAMS)
        lead(cluster, LEADER)
        cluster.remove("board-1")
        cluster["board-2"].stop()
        cluster.renew_key("board-2")
        cluster.start(cluster["board-2"])
        _use(cluster)
        settle(cluster)
        _check_journals(cluster)
        for board in cluster.running:
            board.stop()
    finally:
        cluster.kill()
    return cluster


def _found(cluster: Cluster) -> None:
    cluster.shoal(f"ca init --cluster-id {CLUSTER_ID}")
    founder = cluster.new_board("board-1")
    cluster.roles[founder.name] = "voter"
    cluster.start(founder, options="--bootstrap-expect 1")
    cluster.token = cluster.create_token(founder, "admin")["token"]
    cluster.first_read_token = cluster.create_token(founder)
    settle(cluster)
    cluster.write_much(STREAMS)


def _use(cluster: Cluster) -> None:
    """Add a revoked token, snapshots and a subscription, and let retention remove events."""
    token = cluster.create_token(cluster["board-3"])
    cluster.shoal(f"tokens revoke {token['id']} --data-dir {cluster['board-2'].data}")
    cluster.note_revoked(token)
    with cluster.client() as store:
        cluster.snapshots = {"kitchen": 120, "garden": 7}
        for stream, version in cluster.snapshots.items():
            store.snapshots.save(stream, version, {"of": stream})
        store.subscriptions.create("stream", "kitchen", SUBSCRIPTION)
        store.subscriptions.ack_through(
            SUBSCRIPTION, store.subscriptions.pull(SUBSCRIPTION, 25, 5000)[-1].position
        )
        cluster.checkpoint = store.subscriptions.get(SUBSCRIPTION).checkpoint
        assert cluster.checkpoint > 0
    cluster.shoal(f"retention set {POLICY} --max-count {KEPT_BY_RETENTION} --roll-up 1h")
    for key in [key for key in cluster.events if key[0] == POLICY][:-KEPT_BY_RETENTION]:
        del cluster.events[key]

    def is_removed() -> None:
        events = cluster.get(cluster[LEADER], f"/v1/streams/{POLICY}?limit=1000")["events"]
        expect(len(events) == KEPT_BY_RETENTION, f"retention has left {len(events)} events")

    eventually_sync(is_removed, anything, ignoring=NotYet)


def _check_journals(cluster: Cluster) -> None:
    assert sum(map(len, cluster.events.values())) > 2 * MESSAGE_BYTES
    for board in cluster.running:
        is_complete = cluster.events["kitchen", 0].encode() in _journal(board)
        assert is_complete == (cluster.segment_bytes == COMPLETE), board.name


def _journal(board: Board) -> bytes:
    return b"".join(path.read_bytes() for path in (board.data / "journal").iterdir())


def install(cluster: Cluster, release: Path | None, *names: str) -> None:
    """Restart members one at a time with another release, as in a rolling update."""
    for name in names:
        cluster[name].stop()
        cluster[name].release = release
        cluster.write()
        cluster.start(cluster[name])
        settle(cluster)


def upgrade(cluster: Cluster) -> None:
    """Bring a stopped cluster to today's code by a rolling update, and stop it again."""
    try:
        cluster.start(*(cluster[name] for name in cluster.roles))
        settle(cluster)
        cluster.release = None
        install(cluster, None, *cluster.roles)
        for board in cluster.running:
            board.stop()
    finally:
        cluster.kill()
