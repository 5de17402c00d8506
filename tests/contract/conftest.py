"""The makers of stores: every test here runs against each of them.

All tests share one server with its node, since starting one takes longer than most tests; each test gets a
store of its own in it, new and empty, and dropped afterwards. `test_reopening.py` opens its own nodes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

import shoal
from shoal.base.clock import WallReading
from shoal.config import Config, HttpConfig, StorageConfig
from shoal.server.shoald import Shoald
from shoal.store.api import Store
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import Limits

Maker = Callable[[Shoald, str], Store]

names = (f"contract-{number}" for number in count())


PAGED_IN_SOAK = (
    *("test_append", "test_skip_known", "test_event_ids", "test_limits", "test_payloads", "test_deleting"),
    *("test_settling", "test_consumers", "test_matching"),
)
"""Modules that read little: `make soak` runs them with small pages, `make test` without."""


@pytest.hookimpl(tryfirst=True)  # before pytest chooses by marks
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """One event loop for all tests of this folder: the server's."""
    here = __file__.rpartition("/")[0]
    for item in items:
        if str(item.path).startswith(here):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)
            if item.path.name.startswith(PAGED_IN_SOAK) and "small_pages" in item.name:
                item.add_marker(pytest.mark.soak)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shoald(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Shoald]:
    """A whole server on loopback."""
    async with Shoald(_config(tmp_path_factory.mktemp("contract"), Limits())) as running:
        yield running


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def cramped(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Shoald]:
    """A server whose pages hold less than most callers ask for."""
    async with Shoald(_config(tmp_path_factory.mktemp("cramped"), Limits(page_events=10))) as running:
        yield running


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
    """What `shoal.open` gives: calls in this process."""
    return shoald._node.store(name)


def http(shoald: Shoald, name: str) -> Store:
    """Over HTTP, from one address."""
    return shoal.connect(*shoald.urls, store=name)


class Ticking(FakeClock):
    """A clock that has gone on whenever somebody looks at it."""

    def wall(self) -> WallReading:
        self.advance(1)
        return super().wall()


def memory(_shoald: Shoald, name: str) -> Any:
    """The fake of `shoal.testing`, which has no subscriptions."""
    return MemoryStore(name, Ticking())


def small_pages(shoald: Shoald, name: str) -> Store:
    """Over HTTP, from a server whose pages are small."""
    return http(shoald, name)


MAKERS: tuple[Maker, ...] = (embedded, http, small_pages)


@pytest_asyncio.fixture(params=MAKERS, ids=lambda maker: maker.__name__, loop_scope="session")
async def store(request: pytest.FixtureRequest, shoald: Shoald, cramped: Shoald) -> AsyncIterator[Store]:
    """An empty store."""
    async with _made(request.param, cramped if request.param is small_pages else shoald) as made:
        yield made


@pytest_asyncio.fixture(params=(*MAKERS, memory), ids=lambda maker: maker.__name__, loop_scope="session")
async def any_store(request: pytest.FixtureRequest, shoald: Shoald, cramped: Shoald) -> AsyncIterator[Store]:
    """An empty store, also a fake one."""
    async with _made(request.param, cramped if request.param is small_pages else shoald) as made:
        yield made


@asynccontextmanager
async def _made(maker: Maker, shoald: Shoald) -> AsyncIterator[Store]:
    name = next(names)
    await shoald._node.create_store(name)
    made = maker(shoald, name)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(shoald._node.drop_store, name)
        if maker is not embedded:
            await stack.enter_async_context(made)
        yield made
