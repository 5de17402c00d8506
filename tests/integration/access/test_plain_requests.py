"""A node with HTTPS serves its own machine and microcontrollers without it, and lets no token in from the network."""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import ExitStack, asynccontextmanager
from functools import partial

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request

import shoal
from shoal.client.problems import error_of
from shoal.errors import Unreachable
from shoal.http import https_listener
from shoal.http.protocol.auth import Authenticator
from shoal.http.protocol.plain_requests import PlainRequests
from shoal.security.tokens import TokenFile, token_id
from shoal.testing.clock import FakeClock
from tests.support.fakes.device_sender import Sender
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.tokens import add, bearer, revoke
from tests.support.routes import ROUTES
from tests.support.waiting import equal_to, eventually

POINT = b"weather celsius=21.5 1797094800000000000"


class Board:
    """A node, and clients that are `secure`, on the board itself (`here`), and `plain` on the network."""

    async def stored(self, stream):
        return len((await self.secure.call("GET", f"/v1/streams/{stream}")).json.get("events", ()))

    async def exposed_tokens(self):
        findings = (await self.secure.call("GET", "/v1/health")).json["findings"]
        return [each["subject"] for each in findings if each["kind"] == "plain-token"]


@pytest.fixture
def running(tmp_path, monkeypatch):
    # The address 127.0.0.2 stands in for another machine.
    monkeypatch.setattr(https_listener, "is_loopback", lambda address: address == "127.0.0.3")

    def session(address, **settings):
        connector = aiohttp.TCPConnector(local_addr=(address, 0), ssl=settings.pop("tls", True))
        return aiohttp.ClientSession(connector=connector, **settings)

    @asynccontextmanager
    async def run(**settings):
        board = Board()
        board.admin = await add(tmp_path, "admin")
        async with running_node(tmp_path, {"http.tls": "auto", "http": settings}) as node:
            tls = await asyncio.to_thread(ssl.create_default_context, cafile=tmp_path / "https-ca.pem")
            plain_url = node.url.replace("https:", "http:")
            async with (
                session("127.0.0.2", tls=tls, headers=bearer(board.admin)) as secure,
                session("127.0.0.2") as plain,
                session("127.0.0.1") as own,
                session("127.0.0.3") as loopback,
            ):
                board.secure, board.plain = HttpNode(node.url, secure), HttpNode(plain_url, plain)
                board.here = [HttpNode(plain_url, own), HttpNode(plain_url, loopback)]
                yield board

    return run


async def test_a_token_works_by_https_and_on_the_board_but_not_plainly_from_the_network(running, tmp_path):
    token = await add(tmp_path, "append")
    async with running() as board:
        for node in board.here:
            assert (await node.append("s", 1)).status == 401
            assert (await node.append("s", 1, headers=bearer(token))).status == 201
        assert await board.exposed_tokens() == []
        refused = await board.plain.append("s", 1, headers=bearer(token))
        assert (refused.status, refused.code, refused.json["outcome"]) == (403, "forbidden", "not-applied")
        assert f"use {board.secure.url}," in refused.json["detail"]
        assert isinstance(error_of(refused.status, refused.body), Unreachable), (
            "a client tries its other nodes"
        )
        assert await board.stored("s") == 2
        assert await board.exposed_tokens() == [token_id(token)]
        await revoke(tmp_path, token)
        await eventually(board.exposed_tokens, equal_to([]))


async def test_one_refusal_is_a_notice_and_a_sender_that_keeps_trying_is_a_warning(tmp_path):
    clock = FakeClock()
    token = await add(tmp_path, "append")
    plain = PlainRequests(Authenticator(TokenFile(tmp_path)), clock.epoch_ms)
    request = make_mocked_request("POST", "/write")
    levels = []
    for minutes, sent in (
        (0, "wrong"),
        (0, token),
        (4, token),
        (2, token),
        (59, None),
        (2, None),
        (1440, token),
    ):
        clock.advance(minutes * 60_000)
        await plain.refusal(request, sent and f"Bearer {sent}")
        levels.append(" ".join(each.level for each in plain.findings()))
    assert levels == ["", "info", "info", "warning", "warning", "", "warning"]


@pytest.mark.slow
async def test_every_route_but_the_signed_ones_is_refused(running):
    async with running(plain_line_protocol=True) as board:
        served = []
        for route in ROUTES:
            path = ("/v1" * route.of_store + route.path).replace("{", "").replace("}", "")
            reply = await board.plain.call(route.method, path, headers=bearer(board.admin))
            if b"plain-http" not in reply.body and (route.method, reply.status) != ("HEAD", 403):
                served.append(path)
        assert served == [f"/d/v1/device/log/{action}" for action in ("hello", "events", "file")]
        for path in ("/d/v1/../../v1/streams", "/d/v1/%2e%2e/%2e%2e/v1/streams"):
            assert (await board.plain.call("GET", path, headers=bearer(board.admin))).status in {404, 405}


@pytest.mark.parametrize(
    ("head", "location"),
    [
        ("GET / HTTP/1.1\r\nHost: barn.local:4589", "https://barn.local:4589/"),
        (
            "GET /a?b=%20c HTTP/1.1\r\nHost: [fd00::7]:81\r\nAccept: text/html,*/*",
            "https://[fd00::7]:81/a?b=%20c",
        ),
        (
            "GET //other.example/ HTTP/1.1\r\nHost: barn\r\nAccept: text/html",
            "https://barn:80//other.example/",
        ),
        ("GET /v1/streams HTTP/1.1\r\nHost: barn\r\nAccept: */*", None),
        ("GET / HTTP/1.1\r\nHost: barn\r\nAuthorization: Bearer x", None),
        ("POST / HTTP/1.1\r\nHost: barn\r\nAccept: text/html", None),
        ("GET / HTTP/1.1\r\nHost: barn@other.example/", None),
        ("GET / HTTP/1.0", None),
    ],
)
@pytest.mark.sampled
async def test_only_a_visit_to_a_page_is_redirected(running, head, location):
    async with running() as board:
        reader, writer = await asyncio.open_connection(*board.plain.address, local_addr=("127.0.0.2", 0))
        writer.write(f"{head}\r\n\r\n".encode())
        status, *headers = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()
        writer.close()
    assert status.split()[1] == ("307" if location else "403")
    assert [each for each in headers if each.startswith("Location")] == [f"Location: {location}"] * bool(
        location
    )


async def test_a_microcontroller_needs_no_certificate(running):
    async with running() as board:
        await Sender(board.secure).register()
        assert await Sender(board.plain).send(1) == (200, 1)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/write?db=main&p={}", "/api/v2/write?bucket=main"])
async def test_plain_line_protocol_needs_the_option_and_a_token_that_only_appends(running, tmp_path, path):
    token = await add(tmp_path, "append")

    def write(text):
        headers = {} if "{}" in path else {"Authorization": f"Token {text}"}
        return board.plain.call("POST", path.format(text), POINT, headers=headers)

    async with running() as board:
        refused = await write(token)
        assert (refused.status, b"SHOAL_HTTP_PLAIN_LINE_PROTOCOL=true" in refused.body) == (403, True)
        assert (await board.stored("weather"), await board.exposed_tokens()) == (0, [token_id(token)])
    async with running(plain_line_protocol=True) as board:
        assert [(await write(each)).status for each in (board.admin, "", "wrong")] == [403, 401, 401]
        assert await board.stored("weather") == 0
        assert (await board.plain.call("GET", "/ping")).status == 204
        assert (await write(token)).status == 204
        assert (await board.stored("weather"), await board.exposed_tokens()) == (1, [token_id(board.admin)])
        assert (await board.plain.call("GET", "/v1/streams/weather", headers=bearer(token))).status == 403


async def closed(connection):
    connection.setblocking(False)
    return await asyncio.get_running_loop().sock_recv(connection, 1) == b""


@pytest.mark.slow
async def test_silent_connections_keep_nobody_out_and_end_with_the_node(running, tmp_path, monkeypatch):
    monkeypatch.setattr(https_listener, "OPENING_MAX", 4)
    with ExitStack() as stack:
        async with running(header_timeout_ms=3_600_000) as board:
            connect = partial(asyncio.to_thread, socket.create_connection, board.plain.address)
            silent = [stack.enter_context(await connect()) for _ in range(5)]
            assert await closed(silent[0])
            await asyncio.to_thread(silent[-1].sendall, b"\x16\x03")
            ca_file = tmp_path / "https-ca.pem"
            async with shoal.connect(board.secure.url, token=board.admin, ca_file=ca_file) as store:
                await store.streams.append("s", shoal.NO_STREAM, [shoal.NewEvent("t", 1)])
        assert [await closed(each) for each in silent] == [True] * 5


@pytest.mark.parametrize("sent", [b"", b"\x16"], ids=["nothing", "half a handshake"])
@pytest.mark.slow
async def test_a_connection_that_does_not_begin_is_closed(running, sent):
    async with running(header_timeout_ms=50) as board:
        assert await board.plain.raw(sent) == b""
