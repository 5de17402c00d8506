"""Adds the routes that manage the board to the server, which checks access and forwards them to the board's agent."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from aiohttp import web

from shoal.base.findings import Finding
from shoal.errors import NotFound
from shoal.features.board_agent import agent_proxy
from shoal.features.board_agent.definitions import PREFIX, ROUTES
from shoal.firmware.device import SLOWEST_RESPONSE_S
from shoal.http.feature import Feature
from shoal.http.protocol.auth import Access
from shoal.http.protocol.context import Call, Context
from shoal.http.protocol.routing import request_target

_READ_S: Final = 20
_REMEMBERED_S: Final = 2


async def forward_to_agent(call: Call, _query: object) -> web.StreamResponse:
    """Forward the request to the board agent over its socket, and return the agent's response."""
    socket, method = call.context.config.agent_socket, call.route.method
    if socket is None:
        raise NotFound(
            f"this node has no agent: {PREFIX} exists only on boards that run shoal's firmware image"
        )
    headers = {name: value for name in ("Content-Type", *call.route.headers) if (value := call.header(name))}
    timeout_s = _READ_S if method == "GET" else SLOWEST_RESPONSE_S
    return await agent_proxy.request_agent(
        socket, method, request_target(call.request.raw_path), headers, await call.body(), timeout_s
    )


class BoardAgent(Feature):
    """Forwards requests to the board's agent, and includes the agent's problems in the health report."""

    routes = tuple(replace(route, handler=forward_to_agent) for route in ROUTES)
    section = "operating"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._asking = asyncio.Lock()
        self._found: list[Finding] = []
        self._ask_at_s = 0.0

    async def findings(self, _access: Access) -> list[Finding]:
        socket, now_s = self.context.config.agent_socket, asyncio.get_running_loop().time
        async with self._asking:
            if socket is not None and now_s() >= self._ask_at_s:
                self._found = await agent_proxy.board_findings(socket)
                self._ask_at_s = now_s() + _REMEMBERED_S
        return self._found
