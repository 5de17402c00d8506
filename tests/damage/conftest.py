"""The fixtures that the tests of placeholders share."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import shoal
from shoal.store.api import Store
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import opened, small


@pytest.fixture(params=["embedded", "remote"])
async def store(request: pytest.FixtureRequest, data_dir: Path) -> AsyncIterator[Store]:
    """The store in the test module's `data_dir`."""
    if request.param == "embedded":
        async with opened(small(data_dir)) as embedded:
            yield embedded.store("main")
    else:
        async with running_node(data_dir) as running, shoal.connect(running.url) as remote:
            yield remote
