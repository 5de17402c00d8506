"""A --url that leads to another program gives one line of explanation, not a traceback."""

from __future__ import annotations

import asyncio

import pytest
from aiohttp import web

from tests.support.fakes.scripted_node import ScriptedNode
from tests.support.fixtures.cli import run


@pytest.mark.parametrize("body", ["<html>My router</html>", '{"status": "ok"}'])
@pytest.mark.parametrize(
    "command", ["doctor", "status", "cluster status", "cluster time", "cluster confirm", "cluster remove n2"]
)
async def test_a_server_that_accepts_every_request_is_not_taken_for_a_node(command: str, body: str) -> None:
    async def respond(_: web.BaseRequest) -> web.StreamResponse:
        return web.Response(text=body)

    async with ScriptedNode(respond) as server:
        server.cluster = respond
        result = await asyncio.to_thread(run, *command.split(), "--url", server.url)
    assert result.exit_code == 1
    assert "is it a shoal node?" in result.output
