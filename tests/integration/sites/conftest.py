"""The fixture of the tests of many sites."""

from __future__ import annotations

import pytest

from shoal.features.connectors import running_connector
from tests.integration.sites.fleet import Fleet
from tests.support.sites import hurry_and_forget


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    hurry_and_forget(monkeypatch)
    monkeypatch.setattr(running_connector, "RECOUNT_MS", 0)
    async with Fleet(tmp_path) as made:
        yield made
