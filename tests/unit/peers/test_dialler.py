"""Connections that are kept to one other node."""

from __future__ import annotations

import asyncio
import random
from typing import Any

from shoal.peers.dialler import Dialler
from shoal.testing.clock import FakeClock


async def test_a_node_that_moved_is_tried_at_once_where_it_is_now() -> None:
    """Where it was nobody answers, not even to say no."""
    tried: asyncio.Queue[str] = asyncio.Queue()

    async def connect(address: str, _node_id: str) -> Any:
        tried.put_nowait(address)
        await asyncio.Event().wait()

    ignore: Any = lambda _: None  # noqa: E731 - nobody hears of it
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
