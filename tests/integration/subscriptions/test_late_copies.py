"""A call that the client may send twice is harmless if its other copy arrives after any later write."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
import pytest_asyncio

import shoal
from shoal.client.http_request import HttpExchange, lost_connection
from shoal.errors import NotFound

pytestmark = pytest.mark.asyncio(loop_scope="module")


class Network:
    """Keeps a copy of each write. While `losses` lasts, successful ones lose their responses."""

    def __init__(self, monkeypatch):
        self.copies = []
        self.losses = 0
        send = self._send = HttpExchange.send

        async def copying(exchange, url, outgoing, *arguments):
            if outgoing.method != "GET":
                self.copies.append((exchange, url, outgoing))
            reply = await send(exchange, url, outgoing, *arguments)
            if self.losses and outgoing.method != "GET":
                self.losses -= 1
                raise lost_connection(url)
            return reply

        monkeypatch.setattr(HttpExchange, "send", copying)

    async def deliver(self, copies):
        assert copies
        for copy in copies:
            with suppress(NotFound):
                await self._send(*copy, 5_000, 5_000)


@pytest.fixture
def network(monkeypatch):
    return Network(monkeypatch)


@pytest_asyncio.fixture(loop_scope="module")
async def store(server):
    async with shoal.connect(server.url, store=server._store) as connected:
        yield connected
    await server.call("DELETE", "/v1/outputs/central")


async def test_a_late_delete_spares_the_next_subscription(store, network):
    await store.subscriptions.create("all", None, "mails")
    network.copies = late = []
    await store.subscriptions.unsubscribe("mails")
    network.copies = []
    await store.subscriptions.create("stream", "order", "mails")
    await network.deliver(late)
    assert await store.subscriptions.exists("mails")


@pytest.mark.parametrize("creations", [1, 2])
async def test_a_late_create_brings_no_subscription_back(store, network, creations):
    for _ in range(creations):
        await store.subscriptions.create("all", None, "mails")
    late, network.copies = network.copies, []
    await store.subscriptions.unsubscribe("mails")
    await network.deliver(late)
    assert not await store.subscriptions.exists("mails")


async def test_creating_subscribing_and_deleting_survive_lost_responses(store, network):
    for _ in range(2):
        network.losses = 2
        made = await store.subscriptions.create("all", None, "mails")
        assert await store.subscriptions.list() == [made]
        network.losses = 1
        await store.subscriptions.unsubscribe("mails")
        network.losses = 1
        async with store.subscriptions.subscribe("all", None, "mails"):
            assert network.losses == 0
        await store.subscriptions.unsubscribe("mails")


@pytest.mark.slow
async def test_many_programs_create_and_delete_at_once(store):
    async def program(name):
        for _ in range(3):
            await store.subscriptions.create("stream", "order", name)
            await store.subscriptions.unsubscribe(name)

    await asyncio.gather(*(program(f"short-{number}") for number in range(300)))
    assert await store.subscriptions.list() == []
