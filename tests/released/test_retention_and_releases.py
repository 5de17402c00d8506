"""Tests that the client detects overruled retention policies itself if the node is too old to report them."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of


@pytest.mark.parametrize("commit", ["b6116b1"], scope="session")
async def test_the_client_finds_the_overruled_policies_of_an_earlier_node(
    release: Path, tmp_path: Path
) -> None:
    old = Shoald(tmp_path, environ=environ_of(release) | {"SHOAL_STORAGE_RESERVE_BYTES": "0"})
    try:
        await old.start()
        async with shoal.connect(old.url) as store:
            await store.retention.set("meter", max_count=1_000)
            assert (await store.retention.set("*", max_count=10)).overrules == ["meter"]
            assert (await store.retention.get("meter")).overruled_by == ["*"]
    finally:
        await old.stop()
