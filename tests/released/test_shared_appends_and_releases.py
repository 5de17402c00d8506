"""Tests that the client sends concurrent appends separately if an older node cannot accept them in one request."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import shoal
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of

SMALL = {"SHOAL_STORAGE_RESERVE_BYTES": "0", "SHOAL_STORAGE_SEGMENT_BYTES": "262144"}


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["b6116b1"], scope="session")
async def test_concurrent_appends_fall_back_to_single_requests(release: Path, tmp_path: Path) -> None:
    old = Shoald(tmp_path / "board", environ=environ_of(release) | SMALL)
    events = [shoal.NewEvent("e", "x" * 10_000)]
    try:
        await old.start()
        async with shoal.connect(old.url, timeout_ms=30_000) as store:
            *appended, skipping = await asyncio.gather(
                *(store.streams.append(f"s{n}", shoal.NO_STREAM, events) for n in range(10)),
                store.streams.append("s", shoal.ANY_VERSION, events, skip_known=True),
                return_exceptions=True,
            )
    finally:
        await old.close()
    assert sorted(each.position for each in appended) == list(range(1, 11))
    assert not any(each.duplicate for each in appended)
    assert "update every node" in str(skipping)
