"""Adds alarms to the server."""

from __future__ import annotations

from shoal.features.alarms.members import ClusterMembers
from shoal.features.alarms.routes import ROUTES
from shoal.features.alarms.runner import AlarmRunner
from shoal.http.feature import Feature, Host


class Alarms(Feature):
    """Evaluates the alarms of all stores while this node is the leader."""

    routes = ROUTES

    def start(self, host: Host) -> None:
        runner = AlarmRunner(host.node, ClusterMembers(self.context))
        self.context.parts.add(runner)
        host.start_leader_work("alarms", runner)
