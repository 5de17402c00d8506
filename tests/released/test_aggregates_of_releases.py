"""Tests that the client computes an aggregate itself if the node is too old for `exact` or `until`."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from shoal.types import ANY_VERSION, NewEvent
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of


@pytest.mark.slow
async def test_an_old_node_gives_exact_sums_from_its_snapshot(release: Path, tmp_path: Path) -> None:
    node = Shoald(tmp_path / "board", environ={**environ_of(release), "SHOAL_STORAGE_RESERVE_BYTES": "0"})
    try:
        await node.start()
        async with shoal.connect(node.url) as store:
            await store.streams.append("s", ANY_VERSION, [NewEvent("t", {"n": {"$sum": 7}})])
            await store.snapshots.save("s", 0, {"n": {"$sum": 0.1}})
            await store.snapshots.save("s", 1, {"n": "saved before its event"})
            await store.streams.append("s", ANY_VERSION, [NewEvent("t", {"n": {"$sum": 0.2}})])
            assert (await store.aggregate("s", exact=True)).state == {"n": 0.3}
            assert (await store.aggregate("s")).state == {"n": 0.1 + 0.2}
            if release.name != "d7668b9":  # Release d7668b9 cannot read events by time.
                first = await store.streams.read_event("s", 0)
                assert (await store.aggregate("s", until=first.clock_time)).state == {"n": 0.1}
    finally:
        await node.close()
