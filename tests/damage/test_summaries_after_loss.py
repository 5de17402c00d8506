"""A board's agent keeps summarising its readings after a salvage has lost some of them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import shoal
from shoal.errors import EventsLost
from shoal_device.retention import DefaultRetention
from shoal_device.summaries import PeriodicSnapshots
from tests.damage.worn_store import EVENTS, make_store, zero_a_page
from tests.support.fixtures.cli import run


@pytest.mark.slow
async def test_the_agent_invents_no_totals_and_no_policy_across_a_gap(tmp_path: Path) -> None:
    damaged, new = tmp_path / "damaged", tmp_path / "new"
    await asyncio.to_thread(make_store, damaged, tmp_path / "backup")
    await asyncio.to_thread(zero_a_page, damaged)
    await asyncio.to_thread(run, "salvage", "--data-dir", str(damaged), "--to", str(new))
    async with shoal.open(data_dir=new) as store:
        await PeriodicSnapshots(store, "freezer", 100).advance(EVENTS - 1)
        assert await DefaultRetention(store, ("freezer",), print).ensure()
        assert await store.retention.list() == []
        with pytest.raises(EventsLost):
            await store.aggregate("freezer")
