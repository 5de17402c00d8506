"""Checks reachable members, quorum, lag and this node's membership. Changes go to the log and to telemetry."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final

from shoal import telemetry
from shoal.base.clock import Clock
from shoal.cluster.members import CAUGHT_UP_ENTRIES, Membership
from shoal.consensus.driver import RaftDriver
from shoal.errors import NoLeader, NoQuorum, Unavailable
from shoal.peers.hello import OLD_KEY, OLD_RELEASE, STRANGER
from shoal.raft.membership import voters

LAG_MS_MAX: Final = 5_000
"""A node that lags by more than this refuses requests until it has caught up."""
LONG_MS: Final = 60_000
_RESTORED: Final = (
    ". If the lag does not shrink, the node has lost acknowledged data, as when it runs from an old copy of its "
    "card: stop the node, move its data directory aside, and add it again"
)
_TWO: Final = 2

_log = logging.getLogger("shoal.cluster")


class ClusterMonitor:
    """The state of the cluster as this node sees it.

    `applied` returns the index of the last entry applied to the databases. Three more callbacks return a message for
    the operator, or "" if all is well:

    - `bootstrap_status`: what a new cluster is waiting for.
    - `conflict`: which nodes share an identity or have changed hardware.
    - `problem`: why the other members do not accept this node.
    """

    def __init__(
        self,
        driver: RaftDriver,
        members: Membership,
        clock: Clock,
        *,
        applied: Callable[[], int],
        bootstrap_status: Callable[[], str],
        has_store: Callable[[], bool],
        conflict: Callable[[], str],
        problem: Callable[[], str],
    ) -> None:
        self._driver = driver
        self._members = members
        self._clock = clock
        self._applied = applied
        self._bootstrap_status = bootstrap_status
        self._has_store = has_store
        self._conflict = conflict
        self._problem = problem
        self._alive: set[str] = set()
        self._quorum: bool | None = None
        self._split: frozenset[str] = frozenset()
        self._refused_by: set[str] = set()
        self._old_key_at: set[str] = set()
        self._old_release_at: set[str] = set()
        self._was_member = False
        """Whether this node has been a member since the process started.

        A new node replays old configurations that do not list it, and must not mistake those for its removal.
        """
        self._logged_removed = False
        self._logged_waiting = ""
        self._logged_conflict = ""
        self._was_current = False
        self._target = (0, clock.monotonic_ms())
        """The commit index that this node is catching up to, and the time when that index was sampled."""
        self._current_ms = clock.monotonic_ms()
        """This node has applied every entry that was committed before this time."""

    # -- checks ----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Run all of the monitor's checks. Called once a second."""
        own = self._driver.own
        self._was_member = self._was_member or self._members.is_member(own.node_id, own.incarnation)
        self._members.forget_gone()
        self._log_bootstrap_status()
        self._log_conflict()
        self._report_liveness()
        self._report_quorum()
        self._report_split_brain()
        self._measure_lag()
        if self._driver.leader is not None:
            self._refused_by.clear()
            self._old_key_at.clear()
            self._old_release_at.clear()
        if self.removed != self._logged_removed:
            self._logged_removed = self.removed
            if self.removed:
                _log.error("%s", self._why_removed())

    def refused(self, node_id: str, reason: str) -> None:
        """Record that another node has refused a connection from this node."""
        if reason == STRANGER and self._members.find(node_id) is not None:
            self._refused_by.add(node_id)
        elif reason == OLD_KEY:
            self._old_key_at.add(node_id)
        elif reason == OLD_RELEASE:
            self._old_release_at.add(node_id)

    def _log_bootstrap_status(self) -> None:
        waits = "" if self._members.configuration.members else self._why_not_joined()
        if waits != self._logged_waiting:
            self._logged_waiting = waits
            _log.info("%s", waits or "this node is a member of the cluster now")

    def _log_conflict(self) -> None:
        conflict = self._conflict()
        if conflict != self._logged_conflict:
            self._logged_conflict = conflict
            _log.log(
                logging.ERROR if conflict else logging.INFO,
                "%s",
                conflict
                or "resolved: no two nodes have the same identity, and all members run on known hardware",
            )

    def _report_liveness(self) -> None:
        members = self._members
        alive = {m.node_id for m in members.configuration.members if members.alive(m.node_id)}
        for node_id in sorted(alive - self._alive - {members.own_id}):
            _emit(telemetry.CLUSTER_NODE_UP, node=node_id, member_count=len(alive))
        for node_id in sorted(self._alive - alive - {members.own_id}):
            reason = "removed" if members.find(node_id) is None else "unreachable"
            _emit(telemetry.CLUSTER_NODE_DOWN, node=node_id, member_count=len(alive), reason=reason)
        self._alive = alive

    def _report_quorum(self) -> None:
        members = self._members
        size = members.configuration.quorum
        if not voters(members.configuration):
            return
        before, self._quorum = self._quorum, members.margin >= 0
        if before is self._quorum or (before is None and self._quorum):
            return
        event = telemetry.CLUSTER_QUORUM_RESTORED if self._quorum else telemetry.CLUSTER_QUORUM_LOST
        _emit(event, alive=members.reachable_voters(), required=size)

    def _report_split_brain(self) -> None:
        """Report a possible split brain if two or more non-members hold this cluster's data."""
        seen = (s.hello for s in self._members.non_members() if not s.hello.empty)
        outside = frozenset(hello.node_id for hello in seen if hello.node_id != self._members.own_id)
        own = self._driver.own
        inside = self._driver.leader is not None and self._members.is_member(own.node_id, own.incarnation)
        split = outside if inside and len(outside) >= _TWO else frozenset()
        if split - self._split:
            nodes = ",".join(sorted(split))
            _emit(telemetry.CLUSTER_SPLIT_BRAIN_DETECTED, nodes=nodes)
            _log.error(
                "split brain possible: %s hold this cluster's data but are not members of it. If they run as a second "
                "cluster, the two clusters will diverge. Stop these nodes and move their data directories aside",
                nodes,
            )
        self._split = split

    def _measure_lag(self) -> None:
        target, at_ms = self._target
        now_ms = self._clock.monotonic_ms()
        if self._applied() >= target:
            self._current_ms = at_ms
            self._target = (self._driver.core.known_commit, now_ms)

    @property
    def lag_ms(self) -> int:
        """How long this node has been behind the commit index; 0 if it was up to date in the last second."""
        if self._applied() >= self._target[0]:
            return 0
        return max(0, self._clock.monotonic_ms() - self._current_ms)

    # -- conclusions -----------------------------------------------------------------------------

    @property
    def removed(self) -> bool:
        """Whether this node was a member and has been removed."""
        members, own = self._members, self._driver.own
        if not members.configuration.members:
            return False
        if self._was_member and not members.is_member(own.node_id, own.incarnation):
            return True
        return self._driver.leader is None and bool(self._refused_by)

    def obstacle(self) -> Unavailable | None:
        """Return an error that says why this node cannot serve requests and what to do, or None if it can serve."""
        members = self._members
        if not members.configuration.members:
            return NoLeader(self._conflict() or self._why_not_joined())
        if why := self._why_removed() if self.removed else self._problem():
            return Unavailable(why)
        if self._driver.leader is None:
            if self._old_key_at or self._old_release_at:
                return NoLeader(self._why_old_key() if self._old_key_at else self._why_old_release())
            if members.margin < 0:
                return NoQuorum(self._no_quorum())
            return NoLeader("no leader is known; an election takes a second or two: try again")
        return self._why_lagging()

    def _why_lagging(self) -> Unavailable | None:
        if (lag_ms := self.lag_ms) > LAG_MS_MAX:
            late = f"this node is catching up with the leader and is {lag_ms / 1000:.0f} s behind"
            return Unavailable(late + (_RESTORED if lag_ms > LONG_MS else ""), lag_ms=lag_ms)
        if not self._is_current():
            return Unavailable("this node is catching up with the leader")
        if not self._has_store():
            return Unavailable("the first store is being created: try again in a moment")
        return None

    def _is_current(self) -> bool:
        """Whether this node has caught up at least once since it started."""
        missing = self._driver.core.known_commit - self._applied()
        self._was_current = self._was_current or missing <= CAUGHT_UP_ENTRIES
        return self._was_current

    def _why_not_joined(self) -> str:
        """Describe what this node needs in order to join a cluster, and any configured addresses that are wrong."""
        advice = sorted(filter(None, self._members.wrong_port_advice.values()))
        return ". ".join([self._bootstrap_status() or self._waits(), *advice])

    def _waits(self) -> str:
        own = self._members.own_id
        return (
            f"this node is empty and waits to be added to a cluster: run `shoal cluster add {own}` on a member. To "
            "form a new cluster instead, start it with --bootstrap-expect 1, or 3 for three nodes"
        )

    def _why_removed(self) -> str:
        own = self._members.own_id
        who = ", ".join(sorted(self._refused_by)) or "its own log"
        return (
            f"this node was removed from the cluster, as reported by {who}. To add it again: stop it, move its data "
            f"directory aside, start it, and run `shoal cluster add {own}` on a member"
        )

    def _why_old_key(self) -> str:
        own, who = self._members.own_id, ", ".join(sorted(self._old_key_at))
        return (
            f"{who} refuses this node, because its key was replaced by a newer one. Issue another key into its "
            f"tls_dir: `shoal ca issue {own} --new-key`"
        )

    def _why_old_release(self) -> str:
        who = ", ".join(sorted(self._old_release_at))
        return (
            f"{who} refuses this node, because this release does not support the feature level of the cluster. "
            "Install the release that the other nodes run"
        )

    def _no_quorum(self) -> str:
        members = self._members
        voting = voters(members.configuration)
        down = ", ".join(node_id for node_id in voting if not members.alive(node_id))
        counted = (
            f"no quorum: {down} cannot be reached. {members.reachable_voters()} of {len(voting)} voters are reachable, "
            f"and {members.configuration.quorum} are needed. "
        )
        if running := members.running():
            where = members.where()
            announced = "; ".join(f"{node_id} at {' '.join(where[node_id])}" for node_id in running)
            return counted + (
                f"These nodes run, but this node cannot connect to the addresses that they announce: {announced}. "
                "Check firewalls, or pass each node a reachable address with --advertise-peer HOST:PORT"
            )
        if conflict := self._conflict():
            return counted + conflict
        return counted + (
            "Start the missing nodes. If their addresses have changed, restart this node and pass a new address with "
            "--seed HOST:PORT. Run `shoal cluster recover` only if the nodes are permanently lost"
        )

    def stats(self) -> dict[str, float]:
        """Return the Raft and membership metrics of this node."""
        core = self._driver.core
        return {
            "is_leader": float(self._driver.serves),
            "term": core.term,
            "commit_index": core.log.commit,
            "applied_index": self._applied(),
            "lag_seconds": self.lag_ms / 1000,
            **self._members.stats(),
        }


def _emit(event: telemetry.EventName, **about: Any) -> None:
    telemetry.emit(event, {"system_time": telemetry.system_time()}, {"store_id": "*", **about})
