"""Tells the alarms which members of the cluster respond, how full their disks are, and their problems."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from shoal.base.findings import Finding, one_per_cause
from shoal.http.board_health import Health, read_health
from shoal.http.findings import collect
from shoal.http.protocol.auth import EVERYTHING
from shoal.http.protocol.context import Context
from shoal.model.series.series import FieldPath
from shoal.sensors.inputs import Inputs, Parting, Uptime
from shoal.types import Event


class ClusterMembers:
    """Implements `shoal.features.alarms.probes.Members`. A standalone node is its only member."""

    def __init__(self, context: Context, probe_disk: Callable[[], Awaitable[None]]) -> None:
        self._probe_disk = probe_disk
        self._cluster = context.cluster
        self._context = context
        self._proxy = context.leader_proxy

    def responding(self) -> dict[str, bool]:
        view = self._cluster.view()
        lost = dict.fromkeys(view.get("lost", ()), False)
        return lost | {member["id"]: member["alive"] for member in view["members"]}

    async def disk_percent(self, node_id: str) -> float | None:
        if self._is_own(node_id):
            own = await asyncio.to_thread(read_health, self._context.config.data_dir, time.time())
            return own.disk.used_percent()
        health = await self._health(node_id)
        return None if health is None else health.disk.used_percent()

    async def findings(self, node_id: str) -> Sequence[Finding] | None:
        if self._is_own(node_id):
            return one_per_cause(await collect(self._context, EVERYTHING))
        health = await self._health(node_id)
        return None if health is None else health.findings

    async def can_write(self) -> bool:
        node = self._context.node
        if node.failed.done() or node.info()["disk_full"] or self._cluster.why_unavailable() is not None:
            return False
        try:
            await self._probe_disk()
        except OSError:
            return False
        # An idle node does not notice that its file system has turned read-only.
        return await asyncio.to_thread(os.access, self._context.config.data_dir, os.W_OK)

    async def input_uptime(self, store: str, event: Event) -> Uptime | None:
        inputs = self._context.parts.get(Inputs)
        return None if inputs is None else await inputs.uptime(store, event)

    async def input_parting(self, store: str, event: Event, fields: Sequence[FieldPath]) -> Parting | None:
        inputs = self._context.parts.get(Inputs)
        return None if inputs is None else await inputs.parting(store, event, fields)

    def _is_own(self, node_id: str) -> bool:
        return self._proxy is None or node_id == self._cluster.view()["node_id"]

    async def _health(self, node_id: str) -> Health | None:
        response = None if self._proxy is None else await self._proxy.get_from_member(node_id, "/v1/health")
        return None if response is None else msgspec.json.decode(response, type=Health)
