"""Tests that points in line protocol keep the event ids that an earlier release gave them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.integration.connectors.test_line_protocol_writes import letters, write
from tests.support.fixtures.http_node import running_node
from tests.support.released import data as kept


@pytest.mark.slow
async def test_the_points_of_a_release_keep_their_ids_and_can_return(tmp_path: Path) -> None:
    """The release was sent A, B and A again, and stored the first two."""
    async with running_node(await asyncio.to_thread(kept.unpack, "99698b2", "points", tmp_path)) as node:
        await write(node, "m", "AB", "B")
        assert await letters(node, "m") == "AB"
        await write(node, "m", "A", "A", "C")
        assert await letters(node, "m") == "ABAC"
