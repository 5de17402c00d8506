"""Adds the node's side of microcontrollers to the server."""

from __future__ import annotations

from collections.abc import Sequence

from aiohttp import web

from shoal.base.findings import Finding
from shoal.features.devices import mip
from shoal.features.devices.discovery_responder import Responder
from shoal.features.devices.fleet import Fleet
from shoal.features.devices.routes import DEVICE_PATHS, ROUTES
from shoal.http.feature import Feature, Host
from shoal.http.protocol.auth import Access


class Devices(Feature):
    """Receives the events of microcontrollers, and answers the probes with which they search for a node."""

    routes = (*ROUTES, *mip.ROUTES)
    section = "operating"

    async def admits_plain(self, _request: web.BaseRequest, path: str, _raw_query: str, /) -> bool:
        # Both sides sign what they send on these paths, and neither sends a key.
        return path.startswith(DEVICE_PATHS)

    def start(self, host: Host) -> None:
        self._fleet = Fleet(host.node, self.context.ids)
        self.context.parts.add(self._fleet)

    def listening(self, host: Host, urls: Sequence[str]) -> None:
        if self.context.config.discovery.device_port:
            responder = Responder(self._fleet.registry, self.context.config, urls)
            self._fleet.registry.on_change = responder.wake
            host.start_task("device discovery", responder.run)

    async def findings(self, access: Access) -> list[Finding]:
        fleet = self.context.parts.get(Fleet)
        return await fleet.findings(access.allows) if fleet and self.context.node.leads else []
