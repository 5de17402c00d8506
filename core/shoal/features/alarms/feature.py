"""Adds alarms to the server."""

from __future__ import annotations

from collections.abc import Awaitable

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
        runner = AlarmRunner(host.node, ClusterMembers(self.context, host.probe_disk), host.outages)
        self.context.parts.add(runner)
        host.start_leader_work("alarms", runner)
        host.start_task("outage reports", runner.report_outages)

    async def node_failed(self, error: BaseException) -> Awaitable[None] | None:
        node = self.context.node
        runner = self.context.parts.get(AlarmRunner)
        # If this process has never written, the fault is older than it, and the previous process has reported it.
        if runner is None or not node.stats()["journal_syncs_total"]:
            return None
        info = node.info()
        message = (
            f"{info['node_id']} cannot write and stops, so it stores no events and checks no alarms: {error}. "
            "Check its card or disk, and its log"
        )
        return await runner.begin_failure_report(message, info["incarnation"])

    async def findings(self, access: Access) -> list[Finding]:
        runner = self.context.parts.get(AlarmRunner)
        # A token that is restricted to stream patterns sees no findings of alarms.
        visible = [] if runner is None or access.patterns else runner.running()
        return [each for alarms in visible for each in alarms.findings()]
