"""Adds the routes that manage the board to the server, which checks access and forwards them to the board's agent."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Final

from aiohttp import web

from shoal.base import timeouts
from shoal.base.findings import Finding
from shoal.errors import NotFound
from shoal.features.board_agent import agent_proxy
from shoal.features.board_agent.definitions import PREFIX, ROUTES
from shoal.http.feature import Feature
from shoal.http.protocol.auth import Access
from shoal.http.protocol.context import Call, Context
from shoal.http.protocol.routing import request_target

_REMEMBERED_S: Final = 2


async def forward_to_agent(call: Call, _query: object) -> web.StreamResponse:
    """Forward the request to the board agent over its socket, and return the agent's response."""
    socket = call.context.config.agent_socket
    method = call.route.method
    if socket is None:
        raise NotFound(
            f"this node has no agent: {PREFIX} exists only on boards that run shoal's firmware image"
        )
    headers = {name: value for name in ("Content-Type", *call.route.headers) if (value := call.header(name))}
    timeout_ms = timeouts.AGENT_READ_MS if method == "GET" else timeouts.AGENT_WRITE_MS
    return await agent_proxy.request_agent(
        socket, method, request_target(call.request.raw_path), headers, await call.body(), timeout_ms
    )


class BoardAgent(Feature):
    """Forwards requests to the board's agent, and includes the agent's problems in the health report."""

    routes = tuple(replace(route, handler=forward_to_agent) for route in ROUTES)
    section = "operating"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._asking: asyncio.Task[None] | None = None
        self._late_at_s = 0.0
        """When `findings` stops waiting for the current request, and returns the previous result."""
        self._found: list[Finding] = []
        self._ask_at_s = 0.0
        """When `_found` becomes too old, so that the agent is asked again."""

    async def findings(self, _access: Access) -> list[Finding]:
        socket = self.context.config.agent_socket
        now_s = asyncio.get_running_loop().time
        if socket is None:
            return []
        if self._asking is None or (self._asking.done() and now_s() >= self._ask_at_s):
            self._asking = asyncio.create_task(self._ask(socket), name="board findings")
            self._late_at_s = now_s() + timeouts.AGENT_HEALTH_MS / 1000
        # A late request continues, and a later report has its result.
        done, _ = await asyncio.wait([self._asking], timeout=max(0, self._late_at_s - now_s()))
        for each in done:
            each.result()
        return self._found

    async def _ask(self, socket: Path) -> None:
        self._found = await agent_proxy.board_findings(socket)
        self._ask_at_s = asyncio.get_running_loop().time() + _REMEMBERED_S
