"""Tells alarms about the members of the cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from shoal.http.protocol.context import ServedCluster
from shoal.http.routes.admin.board_health import Health, read_health

AskMember = Callable[[str, str], Awaitable[bytes | None]]
"""See LeaderProxy.ask_member."""


class ClusterBoards:
    """See shoal.alarms.probes.Boards. `ask_member` is None on a board that is in no cluster."""

    def __init__(self, cluster: ServedCluster, data_dir: Path, ask_member: AskMember | None) -> None:
        self._cluster = cluster
        self._data_dir = data_dir
        self._ask_member = ask_member

    def answering(self) -> dict[str, bool]:
        return {member["id"]: member["alive"] for member in self._cluster.view()["members"]}

    async def disk_percent(self, node_id: str) -> float | None:
        if self._ask_member is None or node_id == self._cluster.view()["node_id"]:
            health = await asyncio.to_thread(read_health, self._data_dir, time.time())
        elif (answer := await self._ask_member(node_id, "/v1/health")) is not None:
            health = msgspec.json.decode(answer, type=Health)
        else:
            return None
        return health.disk.used_percent()
