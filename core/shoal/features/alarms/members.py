"""Tells the alarms which members of the cluster respond, and how full their disks are."""

from __future__ import annotations

import asyncio
import time

import msgspec

from shoal.http.board_health import Health, read_health
from shoal.http.protocol.context import Context


class ClusterMembers:
    """Implements `shoal.features.alarms.probes.Members`. A standalone node is its only member."""

    def __init__(self, context: Context) -> None:
        self._cluster = context.cluster
        self._data_dir = context.config.data_dir
        self._proxy = context.leader_proxy

    def responding(self) -> dict[str, bool]:
        view = self._cluster.view()
        lost = dict.fromkeys(view.get("lost", ()), False)
        return lost | {member["id"]: member["alive"] for member in view["members"]}

    async def disk_percent(self, node_id: str) -> float | None:
        if self._proxy is None or node_id == self._cluster.view()["node_id"]:
            health = await asyncio.to_thread(read_health, self._data_dir, time.time())
        elif (response := await self._proxy.get_from_member(node_id, "/v1/health")) is not None:
            health = msgspec.json.decode(response, type=Health)
        else:
            return None
        return health.disk.used_percent()
