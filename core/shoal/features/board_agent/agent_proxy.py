"""Sends requests to the board's agent over its Unix socket."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import aiohttp
import msgspec
from aiohttp import web
from yarl import URL

from shoal.base import timeouts
from shoal.base.findings import Finding
from shoal.errors import Unavailable
from shoal.features.board_agent.definitions import PREFIX
from shoal.firmware.device import DeviceStatus
from shoal.observe.released_texts import of_text


async def _status(socket: Path) -> web.Response:
    """Ask for the agent's status, and once more if the response is late. Raises Unavailable."""
    try:
        return await request_agent(socket, "GET", PREFIX, {}, b"", timeouts.SHORT.probe_ms)
    except Unavailable as error:
        if not timeouts.is_late(error):
            raise
    return await request_agent(socket, "GET", PREFIX, {}, b"", timeouts.LONG.probe_ms)


async def board_findings(socket: Path) -> list[Finding]:
    """Return the problems that the board's agent reports. An agent that does not respond is itself a problem."""
    try:
        response = await _status(socket)
        system = msgspec.json.decode(response.text or "", type=DeviceStatus).system
    except (Unavailable, msgspec.DecodeError):
        what = "The board's agent does not report its status, so this list may be incomplete"
        return [Finding("board", "warning", what, "Restart the board if this persists", "agent")]
    needs_repair = system.repair or system.data in {"read-only", "missing"}
    found = [of_text("board", "critical" if needs_repair else "warning", each) for each in system.problems]
    return [_with_cause(each, system.name) for each in found]


def _with_cause(problem: Finding, node_id: str) -> Finding:
    """Recognise an agent's problem by its text, and give it the same cause as the node's own finding about it."""
    if problem.what.startswith("The MQTT broker has stopped"):
        return problem.in_store("main").due_to(f"connector-failing main/input/mqtt-{node_id}")
    if problem.what.startswith("The card is full"):
        return problem.due_to("disk-full")
    return problem.due_to("backup-failed" if problem.what.endswith("makes no backups") else None)


async def request_agent(
    socket: Path, method: str, target: str, headers: Mapping[str, str], body: bytes, timeout_ms: int
) -> web.Response:
    """Send a request to the agent, and return a copy of its response. Raises Unavailable."""
    connector = aiohttp.UnixConnector(str(socket))
    timeout = aiohttp.ClientTimeout(timeout_ms / 1000)
    try:
        async with (
            aiohttp.ClientSession(connector=connector, timeout=timeout) as session,
            session.request(
                method, URL(f"http://agent{target}", encoded=True), headers=headers, data=body or None
            ) as response,
        ):
            kept = {
                name: response.headers[name]
                for name in ("Content-Type", "Retry-After")
                if name in response.headers
            }
            return web.Response(status=response.status, body=await response.read(), headers=kept)
    except (aiohttp.ClientError, OSError) as error:
        harmless = method == "GET" or isinstance(error, aiohttp.ClientConnectorError)
        raise Unavailable(
            "the board's agent does not respond; it may be starting, so try again shortly",
            outcome="not-applied" if harmless else "unknown",
        ) from error
