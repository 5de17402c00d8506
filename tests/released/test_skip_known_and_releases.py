"""Tests that the append option `skip_known` is refused, not ignored, below feature level 3.

Until that level is confirmed, the node can still be rolled back to an earlier release.
"""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal_host.admin.cluster_client import open_cluster
from shoal_host.arguments.options import Target
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of

SMALL = {"SHOAL_STORAGE_RESERVE_BYTES": "0", "SHOAL_STORAGE_SEGMENT_BYTES": "262144"}


async def append(node: Shoald, ids: str, *, skip_known: bool) -> shoal.Appended:
    events = [shoal.NewEvent("e", 1, event_id=each) for each in ids]
    async with shoal.connect(node.url) as store:
        return await store.streams.append("s", shoal.ANY_VERSION, events, skip_known=skip_known)


@pytest.mark.parametrize("commit", ["b6116b1"], scope="session")
async def test_skip_known_waits_for_its_level_and_then_survives_a_crash(
    release: Path, tmp_path: Path
) -> None:
    old = Shoald(tmp_path / "board", environ=environ_of(release) | SMALL)
    today = Shoald(tmp_path / "board", environ=environ_of(None) | SMALL)
    try:
        await old.start()
        await append(old, "a", skip_known=False)
        with pytest.raises(InvalidRequest, match="update every node"):
            await append(old, "b", skip_known=True)
        await old.stop()

        await today.start()
        with pytest.raises(InvalidRequest, match="shoal cluster confirm"):
            await append(today, "b", skip_known=True)
        assert await append(today, "c", skip_known=False) == 1
        await today.kill9()

        await old.start()
        assert await append(old, "d", skip_known=False) == 2
        await old.stop()

        await today.start()
        async with open_cluster(Target((today.url,), None, "main")) as nodes:
            await nodes.confirm(LATEST_LEVEL)
        assert (await append(today, "abcde", skip_known=True)).skipped == 3
        await today.kill9()
        await today.start()
        async with shoal.connect(today.url) as store:
            assert "".join(event.event_id for event in await store.streams.read("s")) == "acdbe"
    finally:
        await old.close()
        await today.close()
