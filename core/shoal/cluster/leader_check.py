"""Measures how well this member would lead, tells the others, and transfers leadership if `Handover` advises that."""

from __future__ import annotations

from shoal.cluster.handover import Handover
from shoal.cluster.monitor import LAG_MS_MAX, ClusterMonitor
from shoal.node.node import Node
from shoal.peers.transport import PeerTransport
from shoal.raft.membership import voters


class LeaderCheck:
    """Keeps one slow or badly connected member from holding up the others as their leader."""

    def __init__(self, node: Node, transport: PeerTransport, monitor: ClusterMonitor) -> None:
        self._node = node
        self._driver = node.driver
        self._now_ms = node.dependencies.clock.monotonic_ms
        self._transport = transport
        self._monitor = monitor
        self._handover = Handover(self._now_ms())
        self._commit_index = 0

    def tick(self, *, is_copying: bool) -> None:
        """Call this once a second. `is_copying` says that this node is sending a copy of its databases."""
        driver = self._driver
        transport = self._transport
        others = [name for name in voters(driver.configuration) if name != driver.own.node_id]
        reached = [name for name in others if transport.connected(name) and transport.is_connected_from(name)]
        # A copy, or one large entry, would fill the links of any leader.
        fills_links = is_copying or (
            driver.commit_index == self._commit_index and transport.is_transferring()
        )
        self._commit_index = driver.commit_index
        trips_ms = [] if fills_links else sorted(map(transport.current_trip_ms, reached))
        # A commit waits only for the nearest members that make a quorum with this node.
        needed = driver.configuration.quorum - 1
        self._handover.tick(
            self._now_ms(),
            trip_ms=max(trips_ms[:needed], default=0),
            sync_ms=driver.response_time.usual_sync_ms,
            database_wait_ms=self._node.sequencer.database_wait_ms,
            unreached=len(others) - len(reached),
        )
        transport.fitness = self._handover.fitness if len(reached) >= needed and self._is_ready() else None
        witnesses = {member.node_id for member in driver.configuration.members if member.witness}
        offers = {name: transport.fitness_of(name) for name in reached if name not in witnesses}
        if (successor := self._handover.successor(offers if driver.serves else {})) is not None:
            driver.transfer(successor)

    def _is_ready(self) -> bool:
        """Return whether this node would take over at once, and keep the leadership."""
        core = self._driver.core
        is_full = self._driver.disk_full or self._node.sequencer.disk_full is not None
        is_late = core.stalled(self._now_ms()) or self._monitor.lag_ms > LAG_MS_MAX
        return not (core.stateless or core.abstains or is_full or is_late)
