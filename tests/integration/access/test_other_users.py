"""On Linux, a node without tokens serves only its own user and root."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from shoal.http.protocol import auth, local_users
from shoal.model.append_frames import ALL_ANSWERED, SentAppend, SentEvent, encode
from shoal.types import ANY_VERSION
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.tokens import add, bearer
from tests.support.routes import ROUTES
from tests.support.waiting import eventually

OTHER_USER = 12_345
OPEN = ("/livez", "/readyz", "/openapi.json", "/ping", "/health", "/", "/page/main.js", "/mip/package.json")
APPEND = (
    b"POST /v1/streams/a HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 29\r\n\r\n"
    b'[{"event_type":"t","data":1}]'
)
EVENT = SentEvent(None, "id", "t", b"1", None, None, None, None, None)
FRAME = encode([SentAppend("foreign", ANY_VERSION, [EVENT], None, False)])

pytestmark = pytest.mark.root


@asynccontextmanager
async def stranger_at(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpNode]:
    """A client whose sockets belong to another user. Only root can make those, so others fake the kernel's answer."""
    made: list[socket.socket] = []
    real = local_users.owner_of_peer

    def new_socket(address: Any) -> socket.socket:
        made.append(socket.socket(*address[:3]))
        if os.geteuid() == 0:
            os.fchown(made[-1].fileno(), OTHER_USER, -1)
        return made[-1]

    def owner(own: Any, peer: Any) -> int | None:
        is_strange = any(each.fileno() >= 0 and each.getsockname() == peer for each in made)
        return OTHER_USER if is_strange else real(own, peer)

    if os.geteuid() != 0:
        monkeypatch.setattr(local_users, "owner_of_peer", owner)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(socket_factory=new_socket)) as session:
        yield HttpNode(node.url, session)


@pytest.mark.parametrize("listen", ["127.0.0.1:0", "[::1]:0"])
async def test_another_user_gets_only_what_needs_no_token(
    tmp_path: Path, listen: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(tmp_path, {"listen": listen}) as node, stranger_at(node, monkeypatch) as stranger:
        assert (await node.append("1", 1)).status == 201
        for route in (each for each in ROUTES if each.role is not None):
            path = "/".join("1" if "{" in each else each for each in route.paths()[0].split("/"))
            assert (await stranger.call(route.method, path)).status == 403, path
        for path in ("/write", "/api/v2/write", "/query"):
            assert (await stranger.call("POST", path, b"m v=1")).status == 403, path
        refused = await stranger.append("1", 2, headers=bearer("guess"))  # This takes the fast path.
        assert (refused.code, refused.json["reason"]) == ("forbidden", "no-tokens")
        assert f"user id {OTHER_USER}" in refused.json["detail"]
        assert "`shoal tokens create --role admin" in refused.json["detail"]
        for path in OPEN:
            assert (await stranger.call("GET", path)).status < 300, path
        assert (await node.call("GET", "/v1/events")).json["head"] == 1


async def test_another_user_gets_in_with_a_token_and_no_longer_once_the_file_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A channel checks its access for each frame, and must not then pass for a client of a node without tokens."""
    monkeypatch.setattr(auth, "WATCH_S", 600)
    headers = bearer(await add(tmp_path, "append", ["own"]))
    async with running_node(tmp_path) as node, stranger_at(node, monkeypatch) as stranger:
        assert (await stranger.append("own", 1, headers=headers)).status == 201
        async with stranger.session.ws_connect(f"{node.url}/v1/append-channel", headers=headers) as channel:
            await asyncio.to_thread((tmp_path / "tokens.json").unlink)
            await eventually(lambda: node.call("GET", "/v1/info"), lambda reply: reply.status == 200)
            await channel.send_bytes(FRAME)
            assert (await channel.receive()).data == ALL_ANSWERED
        assert (await stranger.append("own", 2, headers=headers)).status == 403
        assert (await node.call("GET", "/v1/events")).json["head"] == 1


async def test_a_client_that_has_left_is_not_taken_for_root(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Linux reports the user id 0 for a closed socket."""
    async with running_node(tmp_path) as node:
        # The node shares this event loop, so it accepts the connection only after the client has closed it.
        with socket.create_connection(node.address) as client:
            client.sendall(APPEND)

        async def refusals() -> bool:
            return b'shoal_http_answers_total{status="403"} 1' in (await node.call("GET", "/metrics")).body

        await eventually(refusals)
        assert caplog.text.count("let the client wait for the response") == 1
        assert (await node.call("GET", "/v1/events")).json["head"] == 0
        assert b" 201 " in await node.raw(APPEND, until_closed=False)


async def test_a_connection_is_looked_up_once_and_only_on_a_node_without_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []
    real = local_users.owner_of_peer
    monkeypatch.setattr(local_users, "owner_of_peer", lambda *ends: asked.append(ends) or real(*ends))
    headers = bearer(await add(tmp_path / "guarded", "admin"))
    for name, count in (("guarded", 0), ("open", 1)):
        async with running_node(tmp_path / name) as node:
            for _ in range(3):
                assert (await node.append("a", 1, headers=headers)).status == 201
                assert (await node.call("GET", "/v1/info", headers=headers)).status == 200
        assert len(asked) == count


async def test_nobody_gets_in_while_linux_gives_no_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*_: Any) -> int:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported")

    async with running_node(tmp_path) as node:
        with monkeypatch.context() as patch:
            patch.setattr(local_users, "owner_of_peer", unsupported)
            assert "(Address family not supported)" in (await node.call("GET", "/v1/info")).json["detail"]
        assert (await node.call("GET", "/v1/info")).status == 200


@pytest.mark.parametrize(("own", "unknown", "users"), [(7, None, {0, 7}), (7, 9, {0, 7}), (9, 9, {0})])
def test_the_id_that_stands_for_all_users_outside_a_namespace_is_nobodys_own(
    monkeypatch: pytest.MonkeyPatch, own: int, unknown: int | None, users: set[int]
) -> None:
    monkeypatch.setattr(local_users, "user_id", lambda: own)
    monkeypatch.setattr(local_users, "id_of_unknown_users", lambda: unknown)
    assert local_users.own_users() == users


async def test_other_systems_serve_every_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_users, "IS_LINUX", False)
    async with running_node(tmp_path) as node, stranger_at(node, monkeypatch) as stranger:
        assert (await stranger.append("a", 1)).status == 201
