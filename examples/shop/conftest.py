"""Settings for the shop's tests."""

import pytest


def pytest_configure(config: pytest.Config) -> None:
    """Declare the mark by which `pytest -m 'not slow'` leaves out the tests of the web server."""
    config.addinivalue_line("markers", "slow: starts processes")
