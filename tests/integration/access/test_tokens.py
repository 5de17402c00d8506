"""Tokens over HTTP: who is admitted, what each role may do, and how soon a revocation takes effect."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from shoal.errors import Unauthorized
from shoal.http import Service
from shoal.http.protocol import auth
from shoal.http.protocol.auth import EVERYTHING, Authenticator
from shoal.security.tokens import ROLES, Role, Token, TokenFile, make_token
from shoal.testing.clock import FakeClock
from tests.support.fakes.memory_node import MemoryNode
from tests.support.fixtures.http_node import HttpNode, Reply, configured, running_node
from tests.support.fixtures.tokens import add, bearer, revoke
from tests.support.waiting import TIMEOUT_S

QUERY = {"items": [{}]}
EVENT = {"event_type": "t", "data": 1}

CALLS: list[tuple[str, str, object, str | None]] = [
    ("GET", "/v1/streams/a", None, "read"),
    ("HEAD", "/v1/streams/a", None, "read"),
    ("GET", "/v1/streams/a/0", None, "read"),
    ("GET", "/v1/streams", None, "read"),
    ("GET", "/v1/events", None, "read"),
    ("POST", "/v1/query", QUERY, "read"),
    ("GET", "/v1/streams/a/aggregate", None, "read"),
    ("GET", "/v1/streams/a/snapshots", None, "read"),
    ("GET", "/v1/info", None, "read"),
    ("GET", "/v1/health", None, "read"),
    ("GET", "/v1/board", None, "read"),
    ("GET", "/v1/log", None, "admin"),
    ("GET", "/metrics", None, "read"),
    ("POST", "/v1/streams/a", [EVENT], "append"),
    ("POST", "/v1/append", {"writes": [{"stream_id": "a", "events": [EVENT]}]}, "append"),
    ("POST", "/v1/appends", {"appends": [{"stream_id": "a", "events": [EVENT]}]}, "append"),
    ("PUT", "/v1/streams/a/snapshots/0", {"data": {}}, "append"),
    ("DELETE", "/v1/streams/a/snapshots/0", None, "append"),
    ("DELETE", "/v1/streams/a", None, "admin"),
    ("GET", "/v1/stores", None, "admin"),
    ("PUT", "/v1/stores/other", None, "admin"),
    ("DELETE", "/v1/stores/other", None, "admin"),
    ("POST", "/v1/verify", None, "admin"),
    ("GET", "/livez", None, None),
    ("GET", "/readyz", None, None),
    ("GET", "/openapi.json", None, None),
]
RANK = {None: 0, "read": 1, "consume": 2, "append": 3, "admin": 4}


async def replace_all(data_dir: Path) -> None:
    """Revokes the only token and creates another, so that the node still requires a token."""

    def change() -> None:
        file = TokenFile(data_dir)
        file.add("admin")
        file.remove(file.tokens()[0].id)

    await asyncio.to_thread(change)


async def test_each_route_requires_its_role(tmp_path: Path) -> None:
    texts = {role: await add(tmp_path, role) for role in ROLES}
    async with running_node(tmp_path) as node:
        await node.append("a", 1, headers=bearer(texts["append"]))
        for role, text in texts.items():
            for method, path, body, needed in CALLS:
                reply = await node.call(method, path, body, headers=bearer(text))
                assert (reply.status == 403) is (RANK[role] < RANK[needed]), (role, method, path, reply)


@pytest.mark.parametrize(
    "value", [None, "", "Bearer", "Bearer ", "Bearer nope", "Basic YTpi", "nope", "Bearer a b"]
)
async def test_a_request_without_a_valid_token_is_unauthorized(tmp_path: Path, value: str | None) -> None:
    await add(tmp_path, "admin")
    headers = {} if value is None else {"Authorization": value}
    async with running_node(tmp_path) as node:
        for method, path, body, needed in CALLS[::4] + CALLS[-3:]:
            reply = await node.call(method, path, body, headers=headers)
            assert (reply.status == 401) is (needed is not None), path
            if needed is not None and method != "HEAD":
                assert reply.code == "unauthorized"
                assert reply.headers["WWW-Authenticate"].startswith("Bearer")


async def test_a_limited_token_cannot_access_other_streams(tmp_path: Path) -> None:
    admin, mine = await add(tmp_path, "admin"), await add(tmp_path, "append", ["mine-*"])
    two = await add(tmp_path, "read", ["mine-*", "yours"])
    async with running_node(tmp_path) as node:

        async def call(text: str, method: str, path: str, body: object = None) -> Reply:
            return await node.call(method, path, body, headers=bearer(text))

        for stream in ("mine-1", "yours", "theirs"):
            await node.append(stream, EVENT | {"event_id": stream}, headers=bearer(admin))
        assert (await call(mine, "POST", "/v1/streams/mine-1", [EVENT])).status == 201
        assert (await call(mine, "POST", "/v1/streams/yours", [EVENT])).code == "forbidden"
        assert (await call(mine, "GET", "/v1/streams/yours")).code == "forbidden"
        assert (await call(mine, "GET", "/v1/streams/yours/snapshots")).code == "forbidden"
        writes = [{"stream_id": stream, "events": [EVENT]} for stream in ("mine-1", "yours")]
        assert (await call(mine, "POST", "/v1/append", {"writes": writes})).code == "forbidden"
        condition = {"writes": writes[:1], "condition": {"query": QUERY}}
        assert (await call(mine, "POST", "/v1/append", condition)).code == "forbidden"
        for method, path, body in (("GET", "/v1/events", None), ("POST", "/v1/query", QUERY)):
            seen = {event["stream_id"] for event in (await call(mine, method, path, body)).json["events"]}
            assert seen == {"mine-1"}
        streams = (await call(mine, "GET", "/v1/streams")).json["streams"]
        assert [stream["stream_id"] for stream in streams] == ["mine-1"]
        assert (await call(mine, "GET", "/v1/events?stream_pattern=*")).code == "forbidden"
        assert (await call(mine, "GET", "/v1/events/theirs")).code == "not-found"
        assert (await call(mine, "GET", "/v1/events/mine-1")).status == 200
        assert (await call(two, "GET", "/v1/events?stream_pattern=yours")).status == 200


async def assert_refused_soon(node: HttpNode, text: str) -> None:
    """A node may use what it knows of its tokens for `FRESH_S`. It must refuse the first request after that."""
    assert auth.FRESH_S < 2
    await asyncio.sleep(1.2 * auth.FRESH_S)
    assert (await node.call("GET", "/v1/info", headers=bearer(text))).status != 200


async def test_the_first_token_enables_authentication_and_a_revocation_takes_effect_soon(
    tmp_path: Path,
) -> None:
    """Adding or revoking a token needs no restart. A revocation also ends the token's open streaming reads."""
    async with running_node(tmp_path, {"http.heartbeat_ms": 20}) as node:
        assert (await node.call("GET", "/v1/info")).status == 200
        text = await add(tmp_path, "read")
        await assert_refused_soon(node, "none")
        assert (await node.call("GET", "/v1/info", headers=bearer(text))).status == 200
        headers = bearer(text) | {"Accept": "text/event-stream"}
        async with node.session.get(f"{node.url}/v1/events", headers=headers) as live:
            await replace_all(tmp_path)
            await assert_refused_soon(node, text)
            await asyncio.wait_for(live.content.read(), 5)


@pytest.mark.parametrize("flowing", [False, True])
async def test_a_tail_ends_soon_after_its_token_is_revoked(
    tmp_path: Path, flowing: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A live read ends without waiting for its next heartbeat, whether or not events are being appended."""
    monkeypatch.setattr(auth, "WATCH_S", 0.05)
    admin, text = await add(tmp_path, "admin"), await add(tmp_path, "read")
    async with running_node(tmp_path, {"http.heartbeat_ms": 600_000}) as node:
        headers = bearer(text) | {"Accept": "text/event-stream"}
        async with node.session.get(f"{node.url}/v1/events", headers=headers) as live:
            await live.content.readuntil(b"caught-up")
            await revoke(tmp_path, text)
            ended = asyncio.create_task(live.content.read())
            while flowing and not ended.done():
                await node.append("a", 1, headers=bearer(admin))
            await asyncio.wait_for(ended, TIMEOUT_S)


async def test_a_damaged_token_file_denies_access(tmp_path: Path) -> None:
    text = await add(tmp_path, "read")
    async with running_node(tmp_path) as node:
        (tmp_path / "tokens.json").write_text("{")
        await assert_refused_soon(node, text)
        assert (await node.call("GET", "/v1/info")).code == "config-error"
        assert (await node.call("GET", "/livez")).status == 200


@pytest.mark.parametrize(
    ("listen", "open_without"), [("127.0.0.1:1", True), ("[::1]:1", True), ("192.0.2.1:1", False)]
)
async def test_revoking_the_last_token_does_not_disable_authentication(
    tmp_path: Path, listen: str, open_without: bool
) -> None:
    """Deleting the token file does disable authentication, provided that the node listens on loopback."""
    config = configured(tmp_path, {"listen": listen})
    tokens = TokenFile(tmp_path)
    text = await asyncio.to_thread(tokens.add, "admin")
    authenticator = Service(MemoryNode(FakeClock()), config, tokens, now_ms=lambda: 0).context.authenticator
    await authenticator.refresh()
    with pytest.raises(Unauthorized):
        authenticator.authorize_cached("read", None)
    assert authenticator.why_invalid(authenticator.authorize_cached("read", f"Bearer {text}")) is None
    await asyncio.to_thread(lambda: tokens.remove(tokens.tokens()[0].id))
    for is_open in (False, open_without):
        await authenticator.refresh()
        assert (authenticator.why_invalid(EVERYTHING) is None) is is_open
        if is_open:
            assert authenticator.authorize_cached("admin", None) is EVERYTHING
        else:
            with pytest.raises(Unauthorized, match="shoal tokens create"):
                authenticator.authorize_cached("read", f"Bearer {text}")
        await asyncio.to_thread(partial(tokens.path.unlink, missing_ok=True))


class OneToken:
    """A fake token source that holds one access token, and counts the calls of `tokens`."""

    def __init__(self, role: Role) -> None:
        self.text, self.token = make_token(role)
        self.reads = 0

    def tokens(self) -> Sequence[Token]:
        self.reads += 1
        return (self.token,)

    def requires_token(self) -> bool:
        return True


async def test_the_authenticator_is_stale_until_it_reads_the_tokens_and_caches_them() -> None:
    """The cached tokens stay valid for `FRESH_S` seconds on the fake clock."""
    now = 0.0
    source = OneToken("read")
    authenticator = Authenticator(source, lambda: now)
    assert authenticator.stale
    await authenticator.refresh()
    assert not authenticator.stale
    assert authenticator.authorize_cached("read", f"Bearer {source.text}").token == source.token
    now = auth.FRESH_S + 0.01
    assert authenticator.stale
    assert not await authenticator.allows_anyone()
    assert (source.reads, authenticator.stale) == (2, False)


class SlowTokens:
    """A token source whose reads block until the test releases them. `reads` counts the reads."""

    def __init__(self, *tokens: Token) -> None:
        self.found: tuple[Token, ...] = tokens
        self.reads = 0
        self.released = threading.Event()
        self.released.set()

    def tokens(self) -> Sequence[Token]:
        self.reads += 1
        found = self.found
        assert self.released.wait(10)
        return found

    def requires_token(self) -> bool:
        return True


async def test_requests_wait_for_a_refresh_instead_of_using_stale_tokens() -> None:
    now = 0.0
    (_, old), (text, new) = make_token("read"), make_token("read")
    source = SlowTokens(old)
    authenticator = Authenticator(source, lambda: now)
    await authenticator.refresh()
    source.found, now = (old, new), auth.FRESH_S + 0.01
    source.released.clear()
    both = [asyncio.ensure_future(authenticator.authorize("read", f"Bearer {text}")) for _ in range(2)]
    for _ in range(9):
        await asyncio.sleep(0)
    assert not any(each.done() for each in both)
    source.released.set()
    assert {(await each).token for each in both} == {new}
    assert source.reads == 2


async def test_a_token_that_was_just_created_is_accepted() -> None:
    now = 0.0
    (_, old), (text, new) = make_token("read"), make_token("read")
    source = SlowTokens(old)
    authenticator = Authenticator(source, lambda: now)
    await authenticator.refresh()
    source.found = (old, new)
    with pytest.raises(Unauthorized):
        await authenticator.authorize("read", f"Bearer {text}")
    assert source.reads == 1, "unknown tokens cause at most fifty reads of the file per second"
    now = auth.NEW_S + 0.001
    with pytest.raises(Unauthorized):
        await authenticator.authorize("read", None)
    assert source.reads == 1
    assert (await authenticator.authorize("read", f"Bearer {text}")).token == new
