"""Tests exports of shortened streams from a node of an earlier release."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from tests.support.exports import BEGINNINGS, beginnings, shorten_in_every_way
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["26e9a62"], scope="session")
async def test_an_earlier_node_gives_the_same_beginnings(release: Path, tmp_path: Path) -> None:
    old = Shoald(tmp_path, environ=environ_of(release) | {"SHOAL_STORAGE_RESERVE_BYTES": "0"})
    try:
        await old.start()
        async with shoal.connect(old.url) as store:
            await shorten_in_every_way(store)
            for selection, expected in BEGINNINGS:
                assert await beginnings(store, selection) == expected
    finally:
        await old.stop()
