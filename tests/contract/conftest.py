"""Fixtures that run every test in this folder against each implementation of a store.

All tests share one server, because starting a server takes longer than most tests. Each test gets a new, empty
store, which is dropped afterwards. `test_reopening.py` opens its own nodes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from zlib import crc32

import aiohttp
import pytest
import pytest_asyncio

import shoal
from shoal.base.clock import SystemClock
from shoal.config import Config, HttpConfig, StorageConfig
from shoal.server.shoald import Shoald
from shoal.store.api import Store
from shoal.testing.memory_store import MemoryStore
from shoal.types import Limits
from tests.support.fixtures.clients import open_read_channels
from tests.support.servers.jetstream_cluster import jetstream_cluster

StoreFactory = Callable[[Shoald, str], Store]

names = (f"contract-{number}" for number in count())


JETSTREAM_ONE_IN = 8
"""CI runs a sample of the cases on JetStream. Their names choose it, so that a new test does not change the others."""


@pytest.hookimpl(tryfirst=True)  # This hook must run before pytest selects tests by their marks.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Runs all tests of this folder on the server's event loop, and leaves some cases to `make soak`."""
    here = __file__.rpartition("/")[0]
    for item in items:
        if str(item.path).startswith(here):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)
            if _is_on_jetstream(item) and crc32(item.name.encode()) % JETSTREAM_ONE_IN:
                item.add_marker(pytest.mark.soak)


def _is_on_jetstream(item: pytest.Item) -> bool:
    return hasattr(item, "callspec") and item.callspec.params.get("served") is jetstream


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shoald(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Shoald]:
    """A complete server on loopback."""
    async with Shoald(_config(tmp_path_factory.mktemp("contract"), Limits())) as running:
        yield running


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def small_page_shoald(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Shoald]:
    """A server whose pages have fewer events than most callers request. It also shows that no feature is needed."""
    config = _config(tmp_path_factory.mktemp("cramped"), Limits(page_events=10))
    async with AsyncExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("shoal.server.shoald.FEATURES", ())
            running = await stack.enter_async_context(Shoald(config))
        async with aiohttp.request("GET", f"{running.urls[0]}/v1/alarms") as response:
            assert (await response.json())["detail"].startswith("nothing is at")
        yield running


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def jetstream_follower(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Shoald]:
    """A follower in a JetStream cluster, which forwards writes and subscription calls to the leader via NATS."""
    async with jetstream_cluster(tmp_path_factory.mktemp("jetstream")) as cluster:
        await cluster.grow(2, **{"storage.segment_bytes": 16 * 1024 * 1024})
        yield cluster.up["n2"].shoald


def _config(data_dir: Path, limits: Limits) -> Config:
    return Config(
        data_dir=data_dir,
        limits=limits,
        listen="127.0.0.1:0",
        telemetry_handlers=(),
        storage=StorageConfig(segment_bytes=16 * 1024 * 1024, reserve_bytes=1024 * 1024),
        http=HttpConfig(max_stores=10_000),
    )


def embedded(shoald: Shoald, name: str) -> Store:
    """An embedded store, as `shoal.open` returns it."""
    return shoald._node.store(name)


def http(shoald: Shoald, name: str) -> Store:
    """A remote store that uses HTTP with one address. Appends and reads travel on channels."""
    return shoal.connect(*shoald.urls, store=name)


def requests(shoald: Shoald, name: str) -> Store:
    """A remote store whose WebSockets are refused, as by a proxy, so that every call is a request."""
    store = shoal.connect(*shoald.urls, store=name)
    exchange = store._transport._exchange
    websocket = exchange.websocket
    exchange.websocket = lambda url, _path, *limits: websocket(url, "/no-websockets", *limits)
    return store


def memory(_shoald: Shoald, name: str) -> Store:
    """The in-memory store of `shoal.testing`. It gets the real clock, because these tests wait for real timeouts."""
    return MemoryStore(name, SystemClock())


def small_pages(shoald: Shoald, name: str) -> Store:
    """A remote store on a server whose pages are small."""
    return http(shoald, name)


def jetstream(shoald: Shoald, name: str) -> Store:
    """Returns a remote store that connects to a follower of a cluster in JetStream mode."""
    return http(shoald, name)


FACTORIES = (
    embedded,
    pytest.param(memory, marks=pytest.mark.slow),
    pytest.param(http, marks=pytest.mark.slow),
    pytest.param(requests, marks=pytest.mark.slow),
    pytest.param(small_pages, marks=pytest.mark.slow),
    pytest.param(jetstream, marks=pytest.mark.slow),
)
_SERVERS = {small_pages: "small_page_shoald", jetstream: "jetstream_follower"}


@pytest.fixture(params=FACTORIES, ids=lambda factory: factory.__name__)
def served(request: pytest.FixtureRequest) -> tuple[StoreFactory, Shoald]:
    """Returns a store factory and the server that it needs.

    The fixture is synchronous so that it can call `getfixturevalue` and start only that server.
    """
    return request.param, request.getfixturevalue(_SERVERS.get(request.param, "shoald"))


@pytest_asyncio.fixture(loop_scope="session")
async def store(served: tuple[StoreFactory, Shoald]) -> AsyncIterator[Store]:
    """An empty store."""
    async with _new_store(*served) as made:
        yield made


@asynccontextmanager
async def _new_store(factory: StoreFactory, shoald: Shoald) -> AsyncIterator[Store]:
    name = next(names)
    if factory is memory:
        yield memory(shoald, name)
        return
    await shoald._node.create_store(name)
    made = factory(shoald, name)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(shoald._node.drop_store, name)
        if factory is not embedded:
            await stack.enter_async_context(made)
        if factory not in {embedded, requests}:
            await open_read_channels(made)
        yield made
