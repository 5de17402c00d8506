"""Simulates whole nodes on links with a limited rate, and counts the bytes that they send."""

from __future__ import annotations

import asyncio
import base64
import tempfile
from functools import partial
from pathlib import Path
from typing import Final, Literal

from shoal.errors import ShoalError
from shoal.types import ANY_VERSION, NewEvent
from tests.support.disk.power_cut import scratch_root
from tests.support.simulation.node_sim import Simulation
from tests.support.simulation.node_sim_clients import STORE
from tests.support.simulation.sim_node import SimNode

Case = Literal["append", "return", "copy"]
"""The followers get a photo at once, or one of them returns and gets it from the log, or in a copy of the databases."""

PHOTO_BYTES: Final = 600_000
FAST_BYTES_S: Final = 10e6


class SlowLinkSimulation(Simulation):
    """Three nodes pass on one photo. `sent_bytes` counts what they send until every node has it and a later event."""

    AGAIN = "pytest tests/sim/test_slow_links.py"

    def __init__(self, directory: Path, seed: int, case: Case, bytes_s: float) -> None:
        super().__init__(directory, seed)
        self._case, self._bytes_s = case, bytes_s
        self._batches = 64, 1024 * 1024
        self._segment_bytes = 2 * 1024 * 1024
        self.network.delay_s, self.network.slow = (0.001, 0.002), 0
        self.network.sent = self._count
        self.sent_bytes = 0

    def _count(self, _sender: str, _peer: str, data: bytes) -> None:
        self.sent_bytes += len(data)

    async def _main(self) -> None:
        self.boards.found(3)
        self._watching = self.loop.create_task(self._supervise())
        await self._eventually(self._make_subscription, 30)
        leader = self.operator.leader()
        assert leader.node is not None
        term = leader.node.driver.term
        away = next(node.board for node in self.nodes if node is not leader)
        pairs = [(one.board, other.board) for one in self.nodes for other in self.nodes]
        slow = [pair for pair in pairs if self._case == "append" or away in pair]
        self.network.rates = dict.fromkeys(slow, self._bytes_s)
        if self._case != "append":
            self.network.cuts.update(slow)
            await asyncio.sleep(8)  # until the connections have closed
        self.sent_bytes = 0
        await self._append(leader, base64.b64encode(self.rng.randbytes(PHOTO_BYTES * 3 // 4)).decode())
        if self._case != "append":
            if self._case == "copy":
                await self.client_network.call(leader, lambda node: node.hold())
                assert await self._append(leader, "after the copy")
                leader.node.driver.dropped(leader.node.driver.commit_index)
            self.sent_bytes = 0
            self.network.heal()
            assert await self._append(leader, "meanwhile")
        limit_s = 10 + 1.6 * PHOTO_BYTES / self._bytes_s
        await self._eventually(partial(self._append, leader, "later"), limit_s)
        await self._eventually(self._all_have_applied, limit_s)
        assert leader.node.driver.term == term, "there was an election"
        assert any("copying the databases" in line for line in self.lines) == (self._case == "copy")

    async def _append(self, host: SimNode, data: str) -> bool:
        events = [NewEvent("seen", data)]
        try:
            await self.client_network.call(
                host, lambda node: node.store(STORE).streams.append("camera", ANY_VERSION, events)
            )
        except ShoalError:
            return False
        return True


def sent_bytes(case: Case, bytes_s: float, seed: int) -> int:
    """Runs one case. Call this in a separate process, as `node_sim.outcomes`. Raises AssertionError."""
    with tempfile.TemporaryDirectory(dir=scratch_root()) as directory:
        simulation = SlowLinkSimulation(Path(directory), seed, case, bytes_s)
        simulation.run()
    return simulation.sent_bytes
