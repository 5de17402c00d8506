"""Runs the previous release beside today's code."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path

import aiohttp
import pytest

from tests.support.fixtures.http_node import HttpNode
from tests.support.processes.shoald import Shoald
from tests.support.released.build import NoHistory, build, environ_of, imported_from
from tests.support.released.data import PREVIOUS


@cache
def previous_release(commit: str = PREVIOUS) -> Path:
    """The folder with the packages of the previous release. Skips the test in a copy without git's history. Blocks."""
    try:
        built = build(commit)
    except NoHistory as reason:
        pytest.skip(str(reason))
    assert imported_from(built) == {built}
    return built


@asynccontextmanager
async def released_node(
    data_dir: Path, port: int | None = None, commit: str = PREVIOUS, **settings: str
) -> AsyncIterator[HttpNode]:
    """Runs a node of the previous release, and stops it cleanly. `settings` are environment variables."""
    release = await asyncio.to_thread(previous_release, commit)
    process = Shoald(data_dir, port, {**environ_of(release), "SHOAL_STORAGE_RESERVE_BYTES": "0", **settings})
    try:
        await process.start()
        async with aiohttp.ClientSession() as session:
            yield HttpNode(process.url, session)
        assert await process.stop() == 0
    finally:
        await process.close()
