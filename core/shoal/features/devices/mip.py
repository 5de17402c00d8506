"""Serves the source files of the microcontroller client to MicroPython's installer `mip`. No token is needed."""

from __future__ import annotations

import asyncio
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from aiohttp import web

import shoal
from shoal.errors import NotFound
from shoal.http.protocol.context import Call
from shoal.http.protocol.negotiation import BINARY
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Response, RouteTable
from shoal.types import JSON

_PACKAGE: Final = "shoal_mp"


ROUTES: Final = RouteTable(
    of_store=False, problems=(NotFound,), id_schemas={"file": {"type": "string", "minLength": 1}}
)


@ROUTES.add(
    "GET",
    "/mip/package.json",
    None,
    "List the files of the client for microcontrollers",
    Response("A package for mip", dict[str, Any], (JSON,)),
)
async def package(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with the package's file list. Each file's URL is relative to the URL of the list."""
    urls = [(f"{_PACKAGE}/{name}", name) for name in await asyncio.to_thread(_sources)]
    return call.respond({"v": 1, "version": shoal.__version__, "urls": urls})


@ROUTES.add(
    "GET",
    "/mip/{file}",
    None,
    "Get a file of the client for microcontrollers",
    Response("The source", bytes, (BINARY,)),
)
async def source(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with one file."""
    content = (await asyncio.to_thread(_sources)).get(call.ids["file"])
    if content is None:
        raise NotFound("there is no such file; /mip/package.json lists the available files")
    return web.Response(body=content, content_type=BINARY)


@cache
def _sources() -> dict[str, bytes]:
    spec = find_spec(_PACKAGE)
    if spec is None or spec.origin is None or not spec.origin.endswith(".py"):
        raise NotFound(f"this board does not have the sources of {_PACKAGE}: use `shoal mp deploy` instead")
    return {file.name: file.read_bytes() for file in sorted(Path(spec.origin).parent.glob("*.py"))}
