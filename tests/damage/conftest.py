"""The fixtures that the tests of damage share."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import shoal
from shoal.store.api import Store
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import opened, run, small


@pytest.fixture(params=["embedded", "remote"])
async def store(request: pytest.FixtureRequest, data_dir: Path) -> AsyncIterator[Store]:
    """The store in the test module's `data_dir`."""
    if request.param == "embedded":
        async with opened(small(data_dir)) as embedded:
            yield embedded.store("main")
    else:
        async with running_node(data_dir) as running, shoal.connect(running.url) as remote:
            yield remote


@pytest.fixture(scope="module")
def template(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A data directory that the test module's `fill` has filled."""
    directory = tmp_path_factory.mktemp("template")
    run(request.module.fill(directory))
    return directory


@pytest.fixture
def data(template: Path, tmp_path: Path) -> Path:
    """A test's own copy of `template`."""
    return shutil.copytree(template, tmp_path / "data")
