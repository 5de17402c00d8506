"""Tests for `Dialler`, which maintains the outgoing connections to one peer."""

from __future__ import annotations

import asyncio
import random
from typing import Any

from shoal.peers.dialler import Dialler
from shoal.testing.clock import FakeClock


async def test_a_node_that_moved_is_dialled_at_once_at_its_new_address() -> None:
    """The dialler must not wait for its attempts to reach the old address, which hang forever in this test."""
    tried: asyncio.Queue[str] = asyncio.Queue()

    async def connect(address: str, _node_id: str) -> Any:
        tried.put_nowait(address)
        await asyncio.Event().wait()

    ignore: Any = lambda _: None  # noqa: E731 - the test does not need these callbacks
    dialler = Dialler(
        "n2",
        ["10.0.0.2:1", "10.0.0.3:1"],
        connect,
        lost=ignore,
        broken=ignore,
        clock=FakeClock(),
        source=random.Random(1),
        sleep=asyncio.sleep,
    )
    try:
        assert {await tried.get(), await tried.get()} == {"10.0.0.2:1"}
        dialler.set_addresses(["10.0.0.2:1"])
        dialler.set_addresses(["10.0.0.9:1", "10.0.0.2:1"])
        async with asyncio.timeout(5):
            assert {await tried.get(), await tried.get()} == {"10.0.0.9:1"}
        assert tried.empty()
    finally:
        await dialler.close()
