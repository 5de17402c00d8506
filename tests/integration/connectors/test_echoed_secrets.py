"""Tests that no status, event or log line shows a secret that a server repeats in its response."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures.alarms import HOT, set_alarm
from tests.support.fixtures.http_node import running_node
from tests.support.servers.influxdb import shared_influxdb
from tests.support.servers.postgresql import shared_postgresql

SHOWN = ("/v1/outputs", "/v1/health", "/v1/log", "/v1/events?system=true", "/v1/alarms")


@asynccontextmanager
async def echoing(padding: int = 0) -> AsyncIterator[str]:
    """Run a server that refuses every request and repeats its credentials. Yield the server's address."""

    async def refuse(request: web.Request) -> web.Response:
        sent = request.headers["Authorization"]
        text = f"{'.' * padding}not accepted: {sent}"
        body = {"error": text, "code": "unauthorized", "detail": text}
        cookie = {"Set-Cookie": f"{sent.split()[1].rstrip('=')},(x)=1"}
        return web.json_response(body, status=401, headers=cookie, content_type="application/problem+json")

    application = web.Application()
    application.router.add_post("/{path:.*}", refuse)
    async with TestServer(application) as server:
        yield f"localhost:{server.port}"  # aiohttp ignores the cookies of an IP address.


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("url", "sent", "padding"),
    [
        ("influxdb://ada:Zk3v9QxT@{}/home", b64encode(b"ada:Zk3v9QxT").decode(), 0),
        ("influxdb://Zk3@{}/home", b64encode(b"Zk3:Zk3").decode().rstrip("="), 0),
        ("influxdb://Zk3v9QxT7bLm2RwY@{}?org=o&bucket=b", "Zk3", 277),
        ("shoal+http://Zk3@{}", "Zk3", 0),
    ],
)
async def test_an_output_masks_what_it_sent(url, sent, padding, tmp_path, caplog):
    async with echoing(padding) as address, running_node(tmp_path) as node:
        await set_output(node, url.format(address))
        assert " ***" in (await until_status(node, state="failing"))["last_error"]
        replies = [await node.call("POST", "/v1/outputs/out/test")]
        replies += [await node.call("GET", path) for path in SHOWN]
    assert sent not in caplog.text + "".join(reply.body.decode() for reply in replies)


async def test_an_alarm_repeats_nothing_of_the_response(tmp_path, caplog):
    async with echoing() as address, running_node(tmp_path) as node:
        await set_alarm(node, "hot", HOT, f"http://ada:Zk3v9QxT@{address}/hook")
        shown = (await node.call("POST", "/v1/alarms/hot/test")).body.decode()
    assert "responded with 401" in shown
    assert b64encode(b"ada:Zk3v9QxT").decode() not in shown + caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("shared_server", [shared_postgresql, shared_influxdb])
async def test_a_real_server_quotes_a_password_that_was_given_as_the_database(shared_server, tmp_path):
    server = await asyncio.to_thread(shared_server)
    async with running_node(tmp_path) as node:
        await set_output(node, server.url(urlsplit(server.url("")).password))
        assert '"***"' in (await until_status(node, state="failing"))["last_error"]
