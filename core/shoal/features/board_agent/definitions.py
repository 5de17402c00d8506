"""Declares the routes that manage a board. The node forwards them, and the board's agent implements them."""

from __future__ import annotations

from typing import Any, Final, NoReturn

from shoal.errors import AlreadyExists, InternalError, NotFound
from shoal.firmware.device import (
    CHUNK_BYTES,
    RANGE_PATTERN,
    SERVICE_PATTERN,
    SHA256_PATTERN,
    ApproveDisk,
    DeviceStatus,
    Install,
    InstallBundle,
    LogQuery,
    LogText,
    RemoveAppQuery,
    RestartQuery,
    SalvageStatus,
    StartRestore,
    StartSalvage,
    Upload,
    UsbDisks,
)
from shoal.firmware.update import UpdateStatus
from shoal.http.protocol.negotiation import BINARY
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, Response, Route
from shoal.types import JSON

PREFIX: Final = "/v1/device"

_IDS: Final = {
    "service": {"type": "string", "pattern": SERVICE_PATTERN},
    "sha256": {"type": "string", "pattern": SHA256_PATTERN},
}
_HEADERS: Final = {
    "Content-Range": (
        f"Required. The byte range of the file that this chunk contains: at most {CHUNK_BYTES} bytes.",
        {"type": "string", "pattern": RANGE_PATTERN},
    )
}


async def _only_declared(_call: object, _query: object) -> NoReturn:
    raise InternalError("this route is only a declaration: the node and the agent supply their own handlers")


def _route(
    method: str, path: str, summary: str, body_type: Any = None, status: int = 200, **more: Any
) -> Route[Any]:
    responses = {status: Response("Accepted" if status == 202 else "Success", body_type, (JSON,))}
    query = more.pop("query", NoQuery)
    more.setdefault("problems", (NotFound,))
    more |= {"of_store": False, "all_streams": True, "id_schemas": _IDS, "header_schemas": _HEADERS}
    return Route(method, PREFIX + path, _only_declared, query, "admin", summary, responses, **more)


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
    _route("GET", "/disk", "List the USB disks", UsbDisks),
    _route("PUT", "/disk", "Approve a USB disk for backups", status=204, body=Body(ApproveDisk, (JSON,))),
    _route("DELETE", "/disk", "Stop using the approved USB disk", status=204),
    *_upload_routes("/backups/{sha256}", "a backup for a salvage or a restore"),
    _start_route("/restore", "Stop the node, and replace its data with a backup", StartRestore),
    _route("GET", "/restore", "Get the progress or the result of the latest restore", SalvageStatus),
    _start_route("/salvage", "Stop the node, and begin to salvage its data", StartSalvage),
    _route("GET", "/salvage", "Get the progress or the result of the latest salvage", SalvageStatus),
    _route("DELETE", "/salvage", "Delete the data that a salvage or a restore has set aside", status=204),
)
