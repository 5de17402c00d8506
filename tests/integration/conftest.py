"""HTTP fixtures for integration tests: one node for each file, and a new store on it for each test."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.fixtures.http_node import HttpNode, running_node


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HttpNode]:
    """One node for all tests of a file. They run on the file's event loop (`loop_scope="module"`)."""
    async with running_node(tmp_path_factory.mktemp("board")) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def server(shared_node: HttpNode) -> HttpNode:
    """A client for an empty store on the shared node."""
    return await shared_node.fresh()
