"""Routes about the board itself. `shoald` checks access and passes them to the agent, which uses the same table."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import aiohttp
import msgspec
from aiohttp import web
from yarl import URL

from shoal.errors import AlreadyExists, NotFound, Unavailable
from shoal.firmware.device import (
    SLOWEST_ANSWER_S,
    DeviceStatus,
    Install,
    InstallBundle,
    LogQuery,
    LogText,
    RemoveAppQuery,
    RestartQuery,
    Upload,
)
from shoal.firmware.update import UpdateStatus
from shoal.http.protocol.negotiation import BINARY
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, Response, Route, request_target
from shoal.types import JSON

if TYPE_CHECKING:
    from shoal.http.protocol.context import Call

PREFIX: Final = "/v1/device"
_READ_S: Final = 20
_HEALTH_S: Final = 1


async def pass_to_agent(call: Call, query: object) -> web.StreamResponse:
    """Answer with what the agent answers."""
    socket, method = call.context.config.agent_socket, call.route.method
    if socket is None:
        raise NotFound(
            f"this node has no agent: {PREFIX} exists only on boards that run shoal's firmware image"
        )
    headers = {name: value for name in ("Content-Type", *call.route.headers) if (value := call.header(name))}
    timeout_s = _READ_S if method == "GET" else SLOWEST_ANSWER_S
    return await _ask(
        socket, method, request_target(call.request.raw_path), headers, await call.body(), timeout_s
    )


async def board_problems(socket: Path | None) -> tuple[str, ...]:
    """The problems that the agent knows, if there is one. An agent that does not answer is itself a problem."""
    if socket is None:
        return ()
    try:
        answer = await _ask(socket, "GET", PREFIX, {}, b"", _HEALTH_S)
        return msgspec.json.decode(answer.text or "", type=DeviceStatus).system.problems
    except (Unavailable, msgspec.DecodeError):
        return ("The board's agent does not report its status, so other problems may be missing here.",)


async def _ask(
    socket: Path, method: str, target: str, headers: Mapping[str, str], body: bytes, timeout_s: float
) -> web.Response:
    connector, timeout = aiohttp.UnixConnector(str(socket)), aiohttp.ClientTimeout(timeout_s)
    try:
        async with (
            aiohttp.ClientSession(connector=connector, timeout=timeout) as session,
            session.request(
                method, URL(f"http://agent{target}", encoded=True), headers=headers, data=body or None
            ) as answer,
        ):
            kept = {
                name: answer.headers[name]
                for name in ("Content-Type", "Retry-After")
                if name in answer.headers
            }
            return web.Response(status=answer.status, body=await answer.read(), headers=kept)
    except (aiohttp.ClientError, OSError) as error:
        harmless = method == "GET" or isinstance(error, aiohttp.ClientConnectorError)
        raise Unavailable(
            "the board's agent does not answer; it may be starting, so try again in a moment",
            outcome="not-applied" if harmless else "unknown",
        ) from error


def _route(
    method: str, path: str, summary: str, answer: Any = None, status: int = 200, **more: Any
) -> Route[Any]:
    answers = {status: Response("Accepted" if status == 202 else "Success", answer, (JSON,))}
    query = more.pop("query", NoQuery)
    more.setdefault("problems", (NotFound,))
    more |= {"of_store": False, "all_streams": True}
    return Route(method, PREFIX + path, pass_to_agent, query, "admin", summary, answers, **more)


def _upload_routes(path: str, what: str) -> tuple[Route[Any], ...]:
    chunk = Body(bytes, (BINARY,))
    return (
        _route("GET", path, f"Get the progress of uploading {what}", Upload),
        _route("PUT", path, f"Upload a chunk of {what}", Upload, body=chunk, headers=("Content-Range",)),
    )


ROUTES: Final[tuple[Route[Any], ...]] = (
    _route("GET", "", "Get the state of the board's firmware and services", DeviceStatus),
    _route("POST", "/reboot", "Restart the board", status=202, query=RestartQuery),
    _route("GET", "/logs/{service}", "Get the log of a service", LogText, query=LogQuery),
    *_upload_routes("/apps/{sha256}", "a program's ZIP archive"),
    _route("POST", "/app", "Install an uploaded program", status=204, body=Body(Install, (JSON,))),
    _route("DELETE", "/app", "Stop and remove the program", status=204, query=RemoveAppQuery),
    *_upload_routes("/bundles/{sha256}", "a firmware bundle or a delta"),
    _route(
        "POST", "/deltas", "Turn an uploaded delta into its bundle", status=204, body=Body(Install, (JSON,))
    ),
    _route(
        "POST",
        "/install",
        "Check an uploaded bundle, and begin to install it",
        status=202,
        body=Body(InstallBundle, (JSON,)),
        problems=(NotFound, AlreadyExists),
    ),
    _route("GET", "/install", "Get the state of updates", UpdateStatus),
    _route("POST", "/confirm", "Keep the version that is being tried", UpdateStatus),
    _route("POST", "/rollback", "Restart with the previous version", status=202, query=RestartQuery),
)
