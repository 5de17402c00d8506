"""Tests series over roll-ups whose interval was changed."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from shoal.types import ANY_VERSION, NewEvent


@pytest.mark.parametrize("minutes", [(15, 60), (60, 15)])
async def test_readings_of_the_same_time_keep_their_order_across_the_change(
    minutes: tuple[int, int], tmp_path: Path
) -> None:
    readings = [
        NewEvent("measured", {"kwh": kwh}, occurred_at="2026-10-27T18:21:00Z") for kwh in (50, 60, 61)
    ]
    async with shoal.open(data_dir=tmp_path) as store:
        await store.streams.append("meter", ANY_VERSION, readings)
        for version, each in enumerate(minutes, 1):
            await store.retention.set("meter", max_count=1_000, roll_up_ms=each * 60_000)
            await store.streams.scavenge("meter", before_version=version, require_snapshot=False)
        series = await store.series("meter", "kwh", every="1d", increase=True)
    assert [point.increase for point in series.points] == [11]
