"""A client with several addresses, one of which leads to a node of another cluster."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack, suppress

import pytest

import shoal
from shoal.errors import OtherHistory, Unauthorized
from shoal.types import ANY_VERSION, EventFilter, NewEvent, StreamWrite
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.tokens import add, bearer, revoke
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ONE = [NewEvent("e", 1)]


class Address:
    """Passes connections on to `node`, or closes them if that is None."""

    def __init__(self, node) -> None:
        self.node, self.url, self.writers = node, "", []

    async def move(self, node) -> None:
        self.node = node
        while self.writers:
            (writer := self.writers.pop()).close()
            with suppress(ConnectionError):
                await writer.wait_closed()

    async def serve(self, reader, writer) -> None:
        async def copy(source, target) -> None:
            with suppress(ConnectionError):
                while data := await source.read(65536):
                    target.write(data)
            target.close()

        if self.node is not None:
            self.writers.append(writer)
            far_reader, far_writer = await asyncio.open_connection(*self.node.address)
            try:
                await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))
            finally:
                far_writer.close()


class Site:
    """A node at three addresses, a foreign node that needs its own token, and one that accepts anything."""

    async def start(self, root, stack) -> None:
        self.token, self.admin = await add(root / "own", "admin"), await add(root / "own", "admin")
        await add(root / "refusing", "admin")
        self.own, self.refusing, self.open = [
            await stack.enter_async_context(running_node(root / name)) for name in ("own", "refusing", "open")
        ]
        self.addresses = [Address(self.own) for _ in range(3)]
        for each in self.addresses:
            each.url = f"http://127.0.0.1:{await stack.enter_async_context(tcp_server(each.serve))}"
        await self.own.append("first", 1, headers=bearer(self.admin))

    async def move(self, *nodes) -> None:
        for address, node in zip(self.addresses, nodes, strict=False):
            await address.move(node)

    def connect(self):
        return shoal.connect(*(each.url for each in self.addresses), token=self.token)

    async def count(self, node) -> int:
        return len(
            (await node.call("GET", "/v1/streams/s", headers=bearer(self.admin))).json.get("events", [])
        )


@pytest.fixture
async def site(tmp_path):
    async with AsyncExitStack() as stack:
        await (made := Site()).start(tmp_path, stack)
        yield made


async def append(store) -> None:
    await store.streams.append("s", ANY_VERSION, ONE)


async def append_by_request(store) -> None:
    await store.streams.append_many([StreamWrite("s", ANY_VERSION, ONE)])


async def read(store) -> None:
    assert await store.streams.exists("first")


async def tail(store) -> None:
    async with store.streams.tail(EventFilter(), 0) as events:
        assert (await anext(events)).stream_id == "first"


async def consume(store) -> None:
    async with store.subscriptions.subscribe("all", None, "sub", start_from=0) as consumer:
        assert (await anext(consumer)).stream_id == "first"
    await store.subscriptions.unsubscribe("sub")


@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize("kind", ["refusing", "open"])
async def test_calls_avoid_a_foreign_node(site, kind, is_new) -> None:
    for call in (append, append_by_request, read, tail, consume):
        await site.move(site.own)
        async with site.connect() as store:
            for _ in range(0 if is_new else 3):
                await read(store)
            await site.move(getattr(site, kind))
            for _ in range(3):
                await call(store)
    assert (await site.count(site.own), await site.count(site.open)) == (6, 0)


async def test_a_revoked_token_fails_although_one_address_is_down_and_one_accepts_it(site, tmp_path) -> None:
    async with site.connect() as store:
        await read(store)
        await revoke(tmp_path / "own", site.token)
        await eventually(
            lambda: site.own.call("GET", "/v1/info", headers=bearer(site.token)),
            lambda reply: reply.status == 401,
        )
        await site.move(site.open, None)
        for call in (append, append_by_request, read, tail, consume):
            with pytest.raises(Unauthorized, match="revoked"):
                await call(store)
    assert await site.count(site.open) == 0


async def test_another_cluster_is_not_used_while_no_address_has_the_known_one(site) -> None:
    async with site.connect() as store:
        await read(store)
        await site.move(site.open, None, None)
        with pytest.raises(OtherHistory, match="has another store"):
            await append(store)
        await site.addresses[2].move(site.own)
        await append(store)
        assert (await site.count(site.open), await site.count(site.own)) == (0, 1)


@pytest.mark.parametrize("kind", ["refusing", "open"])
async def test_commands_read_past_a_foreign_node_and_change_nothing(site, kind, tmp_path) -> None:
    await site.move(getattr(site, kind))
    (tmp_path / "token").write_text(site.token)
    options = [
        *(f"--url={each.url}" for each in site.addresses),
        f"--token-file={tmp_path / 'token'}",
        "--json",
    ]
    own = (await site.own.call("GET", "/v1/cluster", headers=bearer(site.token))).json
    status = await asyncio.to_thread(run, "status", *options)
    assert own["cluster_id"] in status.stdout
    assert "several-clusters" not in status.stdout
    refused = await asyncio.to_thread(run, "tokens", "create", "--role=read", *options)
    assert "belong to different clusters" in json.loads(refused.stderr)["detail"]
