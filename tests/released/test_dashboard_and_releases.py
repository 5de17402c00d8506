"""Tests that a dashboard cannot be saved until feature level 3 is confirmed, and that the error says so."""

from __future__ import annotations

import pytest

from tests.released.test_alarms_of_releases import level_2, released_node  # noqa: F401 - a fixture
from tests.support.fixtures.http_node import running_node


@pytest.mark.slow
async def test_a_dashboard_needs_a_confirmed_level_3(level_2, tmp_path):  # noqa: F811 - `level_2` is a fixture
    async with released_node(tmp_path / "board", level_2):
        pass
    body = {"charts": [{"title": "Tank", "query": {"stream": "tank", "field": "litres"}}]}
    async with running_node(tmp_path / "board") as node:
        refused = await node.call("PUT", "/v1/dashboard", body)
        assert "update every node, then run `shoal cluster confirm`" in refused.json["detail"]
        assert (await node.call("GET", "/v1/dashboard")).json["charts"] == []
        assert (await node.call("POST", "/v1/verify")).json["snapshots"] == 0
