"""Adds inputs, outputs and InfluxDB's write API to the server."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from aiohttp import web

from shoal.base.findings import Finding
from shoal.errors import ShoalError
from shoal.features.connectors.influx.api import InfluxApi
from shoal.features.connectors.influx.openapi import PATHS
from shoal.features.connectors.metrics import METRICS
from shoal.features.connectors.routes import ROUTES
from shoal.features.connectors.store_connectors import ConnectorRunner, StoreConnectors
from shoal.http.feature import Feature, Host
from shoal.http.protocol.auth import Access
from shoal.http.protocol.context import Context
from shoal.model.series.series import FieldPath
from shoal.sensors.inputs import Inputs, Parting, Uptime
from shoal.types import Event

SITES_WAIT_S: Final = 2.0


class Connectors(Feature):
    """Runs the connectors of all stores while this node is the leader. Every node accepts line protocol."""

    routes = ROUTES
    metrics = METRICS
    # InfluxDB's paths are served by `other_paths`, outside the routes. This describes them for the OpenAPI document.
    other_operations = PATHS

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._influx = InfluxApi(context)
        self._of_sites: dict[str, list[Finding]] = {}

    def other_paths(self) -> InfluxApi:
        return self._influx

    async def admits_plain(self, request: web.BaseRequest, path: str, raw_query: str, /) -> bool:
        if is_line_protocol := self._influx.matches(path):
            await self._influx.check_plain(request, raw_query)
        return is_line_protocol

    def start(self, host: Host) -> None:
        runner = ConnectorRunner(host.node)

        async def uptime(store: str, event: Event) -> Uptime | None:
            return await (await runner.of(store)).uptime(event)

        async def parting(store: str, event: Event, fields: Sequence[FieldPath]) -> Parting | None:
            return await (await runner.of(store)).parting(event, fields)

        # `parts` lets other code find an object by its type. Alarms may not import this feature, so they ask `Inputs`
        # how long an event's input has been connected, to tell a silent sensor from a lost connection.
        self.context.parts.add(runner)
        self.context.parts.add(Inputs(uptime, parting))
        # Inputs store their gathered messages before the leadership moves, so that the next leader need not get them
        # again.
        self.context.before_transfer.append(runner.store_waiting)
        host.start_leader_work("connectors", runner)

    async def stats(self, access: Access) -> dict[str, float]:
        values: dict[str, float] = {}
        for connectors in self._visible(access):
            values |= await connectors.stats()
        return values

    async def findings(self, access: Access) -> list[Finding]:
        found = [each for connectors in self._visible(access) for each in await connectors.findings()]
        if self.context.node.leads and not access.patterns:
            found += await self._site_findings()
        return found + self._influx.findings(access)

    async def _site_findings(self) -> list[Finding]:
        stores = {**self.context.node.stores}
        # The node reports why it cannot read. Meanwhile the last findings stand, so that no alarm sends an all-clear.
        with suppress(ShoalError, TimeoutError):
            async with asyncio.timeout(SITES_WAIT_S):
                for name, store in stores.items():
                    has_sites = await store.copies.has_sites()
                    self._of_sites[name] = await store.copies.sites().findings() if has_sites else []
        self._of_sites = {name: each for name, each in self._of_sites.items() if name in stores}
        return [finding for each in self._of_sites.values() for finding in each]

    def _visible(self, access: Access) -> list[StoreConnectors]:
        """Return the connectors that this node runs, or an empty list if the token is limited to some streams."""
        runner = self.context.parts.get(ConnectorRunner)
        return [] if runner is None or access.patterns else runner.running()
