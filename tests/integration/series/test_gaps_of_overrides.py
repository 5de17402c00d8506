"""A stored override changes its effect on `time_mean` only when the owner confirms the upgrade."""

import pytest

from shoal.store.series import scans
from tests.support.fixtures.http_node import running_node


@pytest.mark.parametrize(
    "override", [{"valid": [0, 50]}, {"ignore": [["2025-01-01T01:00:00Z", "2025-01-01T01:30:00Z"]]}]
)
async def test_a_value_holds_through_an_override_until_level_6(tmp_path, monkeypatch, override):
    path = "/v1/series?stream=s&field=c&time_mean=true&points=1&from=2025-01-01T00:00:00Z&until=2025-01-01T03:00:00Z"
    async with running_node(tmp_path) as node:
        for hour, value in enumerate((30, 85, 0)):
            await node.append(
                "s", {"event_type": "t", "data": {"c": value}, "occurred_at": f"2025-01-01T0{hour}:00:00Z"}
            )
        await node.call("PATCH", "/v1/overrides?stream=s", {"fields": {"c": override}})
        assert (await node.call("GET", path)).json["points"][0]["time_mean"] == pytest.approx(15)
        monkeypatch.setattr(scans, "OVERRIDES_LEAVE_GAPS", 99)
        assert (await node.call("GET", path)).json["points"][0]["time_mean"] == pytest.approx(20)
