"""A revoked token ends the requests in progress, except for writes that may have been proposed."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

import aiohttp
import pytest
import pytest_asyncio

from shoal.http.protocol import auth, interruption
from shoal.http.protocol.budget import RESERVE_BYTES, Share
from shoal.http.protocol.context import Context
from shoal.http.protocol.params import ReadQuery
from shoal.model.append_frames import ALL_ANSWERED, encode
from shoal.model.read_frames import SentRead
from shoal.server.shoald import Shoald
from shoal.store.pipeline.context import StoreContext
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.fixtures.tokens import add, bearer, revoke, until_known
from tests.support.routes import ROUTES
from tests.support.waiting import at_least, equal_to, eventually

IDS = {"stream_id": "s", "version": "0", "name": "n", "sha256": "0" * 64, "device": "d", "target": "t"}
QUERIES = {"/scavenge": "?pattern=s", "/overrides": "?stream=s"}
UPLOADS = [
    *(
        (route.method, route.paths()[0].format(**IDS) + QUERIES.get(route.path, ""))
        for route in ROUTES
        if route.role and route.body
    ),
    ("POST", "/write"),
    ("POST", "/api/v2/write"),
    ("POST", "/query"),
]
NEVER = "wait_for=1000&wait_ms=60000"
EVENT = {"event_type": "t", "data": 1}


class Site(NamedTuple):
    """A node, and the token that a test revokes."""

    http: HttpNode
    context: Context
    token: str
    owner: dict[str, str]

    async def revoke_when_waiting(self, count: int = 1) -> None:
        await eventually(lambda: len(self.context.watchdog.blocks), at_least(count))
        await revoke(self.context.config.data_dir, self.token)

    def start(self, method: str, path: str, body: object = None) -> asyncio.Task:
        return asyncio.create_task(self.http.call(method, path, body, headers=bearer(self.token)))

    @asynccontextmanager
    async def sending(self, method: str, path: str, body: bytes = b"", length: int = 0):
        """Send a request, perhaps without the end of its body. Yield the connection."""
        reader, writer = await asyncio.open_connection(*self.http.address)
        head = (
            f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {self.token}\r\n"
            f"Content-Type: application/json\r\nExpect: 100-continue\r\nContent-Length: {length}\r\n\r\n"
        )
        writer.write(head.encode() + body)
        try:
            if length:
                assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n", path
            yield reader, writer
        finally:
            writer.close()


@pytest.fixture(autouse=True)
def _hurried(monkeypatch):
    monkeypatch.setattr(auth, "WATCH_S", 0.01)
    monkeypatch.setattr(auth, "FRESH_S", 0.01)
    monkeypatch.setattr(interruption, "STUCK_CHECKS", 10**6)


@pytest_asyncio.fixture
async def site(tmp_path):
    owner, token = await add(tmp_path, "admin"), await add(tmp_path, "admin")
    config = configured(tmp_path, {"agent_socket": str(tmp_path / "agent")})
    async with Shoald(config) as shoald, aiohttp.ClientSession() as session:
        yield Site(HttpNode(shoald.urls[0], session), shoald._service.context, token, bearer(owner))


def test_every_route_that_takes_the_options_of_a_read_is_interruptible():
    assert [
        route.path for route in ROUTES if issubclass(route.query, ReadQuery) and not route.interruptible
    ] == []


async def test_a_stalled_upload_to_any_route_gets_401(site):
    async with AsyncExitStack() as stack:
        sent = [await stack.enter_async_context(site.sending(*each, b"[", 99)) for each in UPLOADS]
        await site.revoke_when_waiting(len(UPLOADS))
        statuses = [(await reader.readline()).split()[1] for reader, _ in sent]
    assert dict(zip(UPLOADS, statuses, strict=True)) == dict.fromkeys(UPLOADS, b"401")


async def test_a_trickling_upload_gets_401_and_stores_nothing(site):
    async with site.sending("POST", "/write", b"", 10**6) as (reader, writer):
        await site.revoke_when_waiting()
        status = asyncio.create_task(reader.readline())
        while not status.done():
            writer.write(b"m v=1\n")
            await asyncio.wait({status}, timeout=0.005)
    assert b" 401 " in status.result()
    assert (await site.http.call("GET", "/v1/events", headers=site.owner)).json["events"] == []


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", f"/v1/events?{NEVER}", None),
        ("GET", f"/v1/streams/s?{NEVER}&consistency=local", None),
        ("POST", f"/v1/query?{NEVER}", {"items": [{}]}),
        ("POST", "/v1/subscriptions/n/pull", {"wait_ms": 60_000}),
    ],
)
async def test_a_request_that_waits_for_events_gets_401(site, method, path, body):
    await site.http.call("PUT", "/v1/subscriptions/n", {"type": "all"}, headers=site.owner)
    others = asyncio.create_task(
        site.http.call("GET", "/v1/events?wait_for=1&wait_ms=60000", headers=site.owner)
    )
    waiting = site.start(method, path, body)
    await site.revoke_when_waiting(2)
    assert ((await waiting).code, (await waiting).json["outcome"]) == ("unauthorized", "not-applied")
    await site.http.append("s", 1, headers=site.owner)
    assert (await others).status == 200


async def test_an_append_that_waits_for_memory_gets_401_and_leaves_the_line(site, monkeypatch):
    monkeypatch.setattr("shoal.http.protocol.budget.WAIT_S", 600)
    budget = site.context.budget
    for size in (budget.capacity, RESERVE_BYTES // 2, RESERVE_BYTES // 2):
        Share(budget).keep(size)
    waiting = site.start("POST", "/v1/streams/s", [{"event_type": "t", "data": "x" * 40_000}])
    await eventually(lambda: budget.waiting, equal_to(1))
    await site.revoke_when_waiting()
    assert ((await waiting).code, budget.waiting) == ("unauthorized", 0)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/v1/streams/s", "/v1/export", "/v1/backup"])
async def test_a_stalled_download_ends(site, path):
    for _ in range(14):
        await site.http.append("s", os.urandom(450_000).hex(), headers=site.owner)
    async with site.sending("GET", path) as (reader, _):
        assert b" 200 " in await reader.readline()
        await site.revoke_when_waiting()
        await eventually(lambda: len(site.context.watchdog.blocks), equal_to(0))
        assert not (await reader.read()).endswith((b"}", b"\r\n0\r\n\r\n"))
    await eventually(lambda: (site.context.budget.used, site.context.exports), equal_to((0, 0)))


async def test_a_tail_says_why_it_ends(site):
    headers = bearer(site.token) | {"Accept": "text/event-stream"}
    async with site.http.session.get(f"{site.http.url}/v1/events", headers=headers) as live:
        await site.revoke_when_waiting()
        assert json.loads((await live.read()).partition(b"event: end\ndata: ")[2])["code"] == "unauthorized"


async def test_the_channels_end_without_a_further_frame(site, monkeypatch):
    monkeypatch.setattr("shoal.http.protocol.channel.IDLE_S", 600)
    connect = site.http.session.ws_connect
    async with (
        connect(f"{site.http.url}/v1/append-channel", headers=bearer(site.token)) as appends,
        connect(f"{site.http.url}/v1/read-channel", headers=bearer(site.token)) as reads,
    ):
        await reads.send_bytes(encode([SentRead(0, "s", NEVER, "")]))
        await eventually(lambda: any(block.is_live for block in site.context.watchdog.blocks.values()))
        await site.revoke_when_waiting()
        assert (await appends.receive()).data == ALL_ANSWERED
        assert (await reads.receive()).type is aiohttp.WSMsgType.CLOSED
    await eventually(lambda: len(site.context.watchdog.blocks), equal_to(0))


async def test_a_request_from_before_the_first_token_may_be_repeated(tmp_path):
    """Its client may have that token, and would give up after a 401."""
    async with Shoald(configured(tmp_path)) as shoald, aiohttp.ClientSession() as session:
        waiting = asyncio.create_task(HttpNode(shoald.urls[0], session).call("GET", f"/v1/events?{NEVER}"))
        await eventually(lambda: shoald._service.context.watchdog.blocks)
        await add(tmp_path, "admin")
        assert ((await waiting).code, (await waiting).json["retryable"]) == ("unavailable", True)


def hold_results(monkeypatch) -> tuple[asyncio.Event, asyncio.Event]:
    """Hold back the results of writes. The first event says that one is stored, and the second releases them."""
    stored, released = asyncio.Event(), asyncio.Event()
    submit = StoreContext.submit

    async def held(submitted):
        result = await submitted
        stored.set()
        await released.wait()
        return result

    monkeypatch.setattr(StoreContext, "submit", lambda *args, **named: held(submit(*args, **named)))
    return stored, released


async def outlast_revocation(site: Site, writing: asyncio.Task, stored, released) -> int:
    """Return the status of a write whose token is revoked between its storing and its response."""
    await stored.wait()
    reading = site.start("GET", f"/v1/events?{NEVER}")
    await site.revoke_when_waiting()
    assert (await reading).status == 401
    released.set()
    return (await writing).status


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("POST", "/v1/streams/s", [EVENT], 201),
        ("POST", "/v1/streams/s", [{"event_type": "t", "data": "x" * 300_000}], 201),
        ("POST", "/v1/appends", {"appends": [{"stream_id": "s", "events": [EVENT]}]}, 200),
        ("POST", "/write", b"m v=1", 204),
        ("DELETE", "/v1/streams/s", None, 204),
    ],
    ids=["shortcut", "large", "several", "lines", "delete"],
)
async def test_a_proposed_write_gets_its_true_result(site, monkeypatch, method, path, body, status):
    await site.http.append("s", 1, headers=site.owner)
    events = hold_results(monkeypatch)
    assert await outlast_revocation(site, site.start(method, path, body), *events) == status


@pytest.mark.slow
async def test_a_forwarded_write_gets_its_true_result(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(2)
        follower = cluster.up["n2"]
        await follower.http.append("s", 1)
        token = await add(tmp_path / "n1", "admin")
        await until_known(cluster.up.values(), token)
        site = Site(follower.http, follower.shoald._service.context, token, {})
        events = hold_results(monkeypatch)
        assert await outlast_revocation(site, site.start("DELETE", "/v1/streams/s"), *events) == 204
