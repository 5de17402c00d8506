"""Names what shoal uses of aiohttp beyond its documented API, and keeps the private parts in one module."""

from __future__ import annotations

import asyncio
import inspect
import re
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.http import StreamWriter
from aiohttp.test_utils import make_mocked_request

from tests.support.private_names import private_names_used

ROOT = Path(__file__).parents[3]

PRIVATE = {
    "connection": {"_handle_request", "_messages", "_parser", "_request_count", "_waiter"},
    "request": {"_message"},
    "connector": {"_create_connection", "_factory"},
}
UNDOCUMENTED = {
    "connection": {"force_close", "handle_error", "keep_alive", "keepalive_timeout", "writing_paused"},
    "parser": {"message_consumed"},
    "request": {"protocol", "task", "writer"},
    "head": {"headers", "method", "path", "should_close", "upgrade", "version"},
    "writer": {"drain", "output_size"},
    "body": {"total_bytes"},
    "server": {"connection_lost", "connection_made", "request_handler"},
}


async def test_aiohttp_has_each_attribute_that_shoal_relies_on() -> None:
    loop, request = asyncio.get_running_loop(), make_mocked_request("GET", "/")
    server = web.Server(web.Application()._handle)
    connection = server()
    async with aiohttp.BaseConnector() as connector:
        objects = {
            "server": server,
            "connection": connection,
            "parser": connection._parser,
            "request": request,
            "head": request._message,
            "body": aiohttp.StreamReader(connection, 1, loop=loop),
            "writer": StreamWriter(connection, loop),
            "connector": connector,
        }
        relied_on = [
            (kind, name) for kind, names in (*PRIVATE.items(), *UNDOCUMENTED.items()) for name in names
        ]
        assert [(kind, name) for kind, name in relied_on if not hasattr(objects[kind], name)] == []


@pytest.mark.parametrize(
    ("function", "first"),
    [
        (web.RequestHandler._handle_request, "self request start_time request_handler"),
        (web.RequestHandler.handle_error, "self request status exc message"),
        (web.BaseRequest.__init__, "self message payload protocol payload_writer task loop"),
        (aiohttp.BaseConnector._create_connection, "self req"),
        (aiohttp.ClientRequest.send, "self conn"),
        (aiohttp.ClientResponse.start, "self connection"),
        (StreamWriter.write, "self chunk drain"),
    ],
)
def test_undocumented_functions_take_the_arguments_that_shoal_expects(function: Any, first: str) -> None:
    assert list(inspect.signature(function).parameters)[: len(first.split())] == first.split()


@pytest.mark.slow
def test_one_module_uses_exactly_these_private_names() -> None:
    assert private_names_used("aiohttp") == {"shoal.system.aiohttp_private": set().union(*PRIVATE.values())}


@pytest.mark.slow
def test_one_module_imports_the_undocumented_modules() -> None:
    undocumented = re.compile(r"\b(?:from|import) aiohttp\.(?!(?:web|abc|connector)\b)")
    importers = [
        path.name
        for folder in ("core", "host_tools", "device")
        for path in (ROOT / folder).rglob("*.py")
        if undocumented.search(path.read_text("utf-8"))
    ]
    assert importers == ["aiohttp_private.py"]
