"""Runs the alarms of all stores while this node is the leader. Idle if none are defined."""

from __future__ import annotations

from typing import TYPE_CHECKING

from shoal.features.alarms.store_alarms import StoreAlarms
from shoal.store.leader_work import LeaderNode, LeaderRunner

if TYPE_CHECKING:
    from shoal.features.alarms.probes import Members


class AlarmRunner(LeaderRunner[StoreAlarms]):
    """Runs the alarms of all stores on the leader."""

    def __init__(self, node: LeaderNode, members: Members) -> None:
        super().__init__(node, lambda store, failed: StoreAlarms(store, members, node.clock, failed))
