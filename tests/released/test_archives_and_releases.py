"""Tests that a node too old to support archives refuses to archive events, instead of just removing them."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.types import ANY_VERSION
from tests.support.archives import first_version, with_archives
from tests.support.fixtures.nodes import events, opened
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of


@pytest.mark.parametrize("commit", ["b6116b1"], scope="session")
async def test_archives_are_refused_by_an_earlier_node_and_at_its_level(
    release: Path, tmp_path: Path
) -> None:
    old = Shoald(tmp_path, environ=environ_of(release) | {"SHOAL_STORAGE_RESERVE_BYTES": "0"})
    try:
        await old.start()
        async with shoal.connect(old.url) as store:
            await store.streams.append("s", ANY_VERSION, events(3))
            with pytest.raises(InvalidRequest, match="has no archives"):
                await store.retention.set("s", max_count=1, archive="usb")
            with pytest.raises(InvalidRequest, match="has no archives"):
                await store.streams.scavenge("s", keep_versions=1, require_snapshot=False, archive="usb")
            assert await first_version(store) == 0
    finally:
        await old.stop()
    async with opened(with_archives(old.data_dir, usb=tmp_path)) as node:
        with pytest.raises(InvalidRequest, match="shoal cluster confirm"):
            await node.store("main").retention.set("s", max_count=1, archive="usb")
