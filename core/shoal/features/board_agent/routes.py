"""Routes that manage the board. `shoald` checks access, then forwards each request to the board's agent."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from shoal.errors import AlreadyExists, NotFound
from shoal.features.board_agent.agent_proxy import PREFIX, request_agent
from shoal.firmware.device import (
    SLOWEST_RESPONSE_S,
    DeviceStatus,
    Install,
    InstallBundle,
    LogQuery,
    LogText,
    RemoveAppQuery,
    RestartQuery,
    SalvageStatus,
    StartSalvage,
    Upload,
)
from shoal.firmware.update import UpdateStatus
from shoal.http.protocol.negotiation import BINARY
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, Response, Route, request_target
from shoal.types import JSON

if TYPE_CHECKING:
    from shoal.http.protocol.context import Call

_READ_S: Final = 20


async def forward_to_agent(call: Call, query: object) -> web.StreamResponse:
    """Forward the request to the board agent over its socket, and return the agent's response."""
    socket, method = call.context.config.agent_socket, call.route.method
    if socket is None:
        raise NotFound(
            f"this node has no agent: {PREFIX} exists only on boards that run shoal's firmware image"
        )
    headers = {name: value for name in ("Content-Type", *call.route.headers) if (value := call.header(name))}
    timeout_s = _READ_S if method == "GET" else SLOWEST_RESPONSE_S
    return await request_agent(
        socket, method, request_target(call.request.raw_path), headers, await call.body(), timeout_s
    )


def _route(
    method: str, path: str, summary: str, body_type: Any = None, status: int = 200, **more: Any
) -> Route[Any]:
    responses = {status: Response("Accepted" if status == 202 else "Success", body_type, (JSON,))}
    query = more.pop("query", NoQuery)
    more.setdefault("problems", (NotFound,))
    more |= {"of_store": False, "all_streams": True}
    return Route(method, PREFIX + path, forward_to_agent, query, "admin", summary, responses, **more)


def _upload_routes(path: str, what: str) -> tuple[Route[Any], ...]:
    chunk = Body(bytes, (BINARY,))
    return (
        _route("GET", path, f"Get the progress of uploading {what}", Upload),
        _route("PUT", path, f"Upload a chunk of {what}", Upload, body=chunk, headers=("Content-Range",)),
    )


def _start_route(path: str, summary: str, request: type) -> Route[Any]:
    """Return a route that begins long work, of which a board does only one at a time."""
    body = Body(request, (JSON,))
    return _route("POST", path, summary, status=202, body=body, problems=(NotFound, AlreadyExists))


ROUTES: Final[tuple[Route[Any], ...]] = (
    _route("GET", "", "Get the state of the board's firmware and services", DeviceStatus),
    _route("POST", "/reboot", "Restart the board", status=202, query=RestartQuery),
    _route("GET", "/logs/{service}", "Get the log of a service", LogText, query=LogQuery),
    *_upload_routes("/apps/{sha256}", "a program's ZIP archive"),
    _route("POST", "/app", "Install an uploaded program", status=204, body=Body(Install, (JSON,))),
    _route("DELETE", "/app", "Stop and remove the program", status=204, query=RemoveAppQuery),
    *_upload_routes("/bundles/{sha256}", "a firmware bundle or a delta"),
    _route(
        "POST", "/deltas", "Rebuild a bundle from an uploaded delta", status=204, body=Body(Install, (JSON,))
    ),
    _start_route("/install", "Check an uploaded bundle, and begin to install it", InstallBundle),
    _route("GET", "/install", "Get the state of updates", UpdateStatus),
    _route("POST", "/confirm", "Confirm the firmware version that is on trial", UpdateStatus),
    _route("POST", "/ignore-app", "Let the version on trial pass without the user's program", UpdateStatus),
    _route("POST", "/rollback", "Restart with the previous version", status=202, query=RestartQuery),
    *_upload_routes("/backups/{sha256}", "a backup for a salvage"),
    _start_route("/salvage", "Stop the node, and begin to salvage its data", StartSalvage),
    _route("GET", "/salvage", "Get the progress or the result of the latest salvage", SalvageStatus),
    _route("DELETE", "/salvage", "Delete the damaged data directory that a salvage has kept", status=204),
)
