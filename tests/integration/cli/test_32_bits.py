"""Nothing relies on lengths that only a 64-bit Python can have."""

from __future__ import annotations

import sys
from bisect import bisect_left

from shoal.model.series import calendar
from tests.integration.cli.test_cluster import shoal
from tests.support.fixtures.http_node import running_node


async def test_a_series_finds_where_the_clocks_change(tmp_path, monkeypatch):
    def limited(items, *arguments, **options):
        assert len(items) < 2**31
        return bisect_left(items, *arguments, **options)

    monkeypatch.setattr(calendar, "bisect_left", limited)
    events = [
        {"event_type": "read", "data": {"a": 1}, "occurred_at": f"2026-10-{day}T12:00:00Z"}
        for day in (25, 26)
    ]
    async with running_node(tmp_path) as node:
        await node.call("POST", "/v1/streams/s", events)
        reply = await node.call("GET", "/v1/series?stream=s&field=a&every=1d&zone=Europe/Berlin")
    assert [each["time"][8:13] for each in reply.json["points"]] == ["24T22", "25T23"]


async def test_an_export_may_be_longer_than_any_sequence(tmp_path, monkeypatch):
    file = str(tmp_path / "all.jsonl")
    async with running_node(tmp_path / "data") as node:
        await node.call("POST", "/v1/streams/s", [{"event_type": "read", "data": "x" * 200_000}])
        await shoal("export", file, "--url", node.url)
    expected = (await shoal("verify", file)).stdout
    monkeypatch.setattr(sys, "maxsize", 100_000)
    assert (await shoal("verify", file)).stdout == expected
