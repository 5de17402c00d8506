"""Adds alarms to the server."""

from __future__ import annotations

from shoal.base.findings import Finding
from shoal.features.alarms.members import ClusterMembers
from shoal.features.alarms.routes import ROUTES
from shoal.features.alarms.runner import AlarmRunner
from shoal.http.feature import Feature, Host
from shoal.http.protocol.auth import Access


class Alarms(Feature):
    """Evaluates the alarms of all stores while this node is the leader."""

    routes = ROUTES

    def start(self, host: Host) -> None:
        runner = AlarmRunner(host.node, ClusterMembers(self.context))
        self.context.parts.add(runner)
        host.start_leader_work("alarms", runner)

    async def findings(self, access: Access) -> list[Finding]:
        runner = self.context.parts.get(AlarmRunner)
        visible = [] if runner is None or access.patterns else runner.running()
        return [each for alarms in visible for each in alarms.findings()]
