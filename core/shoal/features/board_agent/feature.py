"""Adds the routes that manage the board to the server, which checks access and forwards them to the board's agent."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from aiohttp import web

from shoal.errors import NotFound
from shoal.features.board_agent import agent_proxy
from shoal.features.board_agent.definitions import PREFIX, ROUTES
from shoal.firmware.device import SLOWEST_RESPONSE_S
from shoal.http.feature import Feature
from shoal.http.protocol.context import Call
from shoal.http.protocol.routing import request_target

_READ_S: Final = 20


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

    async def board_problems(self) -> tuple[str, ...]:
        return await agent_proxy.board_problems(self.context.config.agent_socket)
