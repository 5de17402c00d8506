"""Each release that is kept, as its tests want it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.released.build import NoHistory, build, imported_from
from tests.support.released.data import released_commits


@pytest.fixture(scope="session", params=released_commits())
def commit(request: pytest.FixtureRequest) -> str:
    """A release, by the name of its folder."""
    name: str = request.param
    return name


@pytest.fixture(scope="session")
def release(commit: str) -> Path:
    """Where its packages are: what is run with them on PYTHONPATH is the release, and not today's code."""
    try:
        built = build(commit)
    except NoHistory as reason:
        pytest.skip(str(reason))
    assert imported_from(built) == {built}
    return built
