"""Fixtures for the recorded releases."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.released.data import released_commits
from tests.support.released.nodes import previous_release


@pytest.fixture(scope="session", params=released_commits())
def commit(request: pytest.FixtureRequest) -> str:
    """The commit of a release, which is also the name of the folder with its recorded data."""
    name: str = request.param
    return name


@pytest.fixture
def release() -> Path:
    """The folder with the packages of the previous release. A process with it on PYTHONPATH runs that release."""
    return previous_release()
