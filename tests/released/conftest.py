"""Fixtures for each recorded release."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from tests.support.released.build import NoHistory, build, imported_from
from tests.support.released.data import released_commits


@pytest.fixture(scope="session", params=released_commits())
def commit(request: pytest.FixtureRequest) -> str:
    """The commit of a release, which is also the name of its folder."""
    name: str = request.param
    return name


@pytest.fixture
def release(commit: str) -> Path:
    """The folder with the release's packages. A process with this folder on PYTHONPATH runs the release."""
    return _checked_build(commit)


@cache  # A session fixture would keep its value in a test that sets `commit` itself.
def _checked_build(commit: str) -> Path:
    try:
        built = build(commit)
    except NoHistory as reason:
        pytest.skip(str(reason))
    assert imported_from(built) == {built}
    return built
