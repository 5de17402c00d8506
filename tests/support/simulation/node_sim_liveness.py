"""Simulates a healthy majority beside members whose faults never end, and checks that the majority keeps working.

The idea is that of the liveness mode in TigerBeetle's simulator. Faults that heal can hide a standstill, because their
end sets the cluster going again.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final
from unittest import mock

import msgspec

from shoal.base.findings import STALLED_MS
from shoal.observe.cluster_findings import of_own_view
from shoal.observe.cluster_view import Cluster
from shoal.storage.engine import writer
from shoal.store.pipeline import sequencer
from shoal_host.lab.faulty_files import DiskFaults
from tests.support.simulation.node_sim import Simulation, main
from tests.support.simulation.node_sim_clients import Client
from tests.support.simulation.sim_node import SimNode

BOUND_S: Final = 45.0
"""How soon the majority must work, once it is healthy."""
STEADY_S: Final = 15.0
"""For how long it must then serve every request in time. One lucky commit is no progress."""
REQUEST_S: Final = 2.0
BACKLOG_ROWS: Final = 40
"""Replaces `BACKLOG_HIGH`, so that the few events of a run fill the queue of a writer that hangs."""

FAULTS: Final = (
    *("dead", "frozen", "deaf", "mute", "cannot_be_dialled", "cannot_dial", "reaches_one", "random_links"),
    *("slow_links", "flapping_links", "flapping_process", "crashing"),
    *("slow_disk", "full_disk", "hanging_disk", "hanging_databases"),
)
"""The methods of `LivenessSimulation` that make a member faulty for good, without their underscore."""
SECOND_FAULTS: Final = tuple(fault for fault in FAULTS if fault != "random_links")
"""Two members with random links can form a second healthy majority, and nothing says which of the two must work."""
ROUND: Final = 2 * len(FAULTS)
"""This many seeds in a row try each fault twice: on the leader, and on any member right after the random faults."""


class LivenessSimulation(Simulation):
    """After random faults, a majority becomes healthy, and each other member gets one of `FAULTS`."""

    AGAIN = "python -m tests.support.simulation.node_sim_liveness {seed}"

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        self._majority: list[SimNode] = []
        self._repeating: list[asyncio.Task[None]] = []

    def run(self) -> None:
        """Runs the seed. Raises AssertionError."""
        with (
            mock.patch.object(sequencer, "BACKLOG_HIGH", BACKLOG_ROWS),
            mock.patch.object(writer, "BACKLOG_LOW", BACKLOG_ROWS // 2),
        ):
            super().run()

    async def _main(self) -> None:
        self.boards.found(self._size)
        self._watching = self.loop.create_task(self._supervise())
        await self._eventually(self._make_subscription, 30)
        clients = [self.loop.create_task(client.run(self._is_quiet, 0.3)) for client in self.clients]
        await self.faults.run(5, self.rng.choice((0.3, 1.0)))
        await self.faults.heal()
        minority = await self._break_minority()
        await self._check_progress()
        self._quiet = True
        await asyncio.gather(*clients)
        await self._check_reports(minority)
        for task in self._repeating:
            task.cancel()
        await self._check_history()

    async def _break_minority(self) -> list[SimNode]:
        shuffled = self.rng.sample(self.nodes, len(self.nodes))
        if self.seed % ROUND < len(FAULTS):
            await self._eventually(self._has_leader, BOUND_S)
            await asyncio.sleep(3)  # for the members that are still starting
            shuffled.sort(key=lambda node: node is not self.operator.leader())
        count = len(shuffled) // 2
        minority, self._majority = shuffled[:count], shuffled[count:]
        faults = [FAULTS[self.seed % len(FAULTS)], *self.rng.choices(SECOND_FAULTS, k=count - 1)]
        for node, fault in zip(minority, faults, strict=True):
            self.trace(f"{node.board} has a fault for good: {fault}")
            getattr(self, f"_{fault}")(node)
        return minority

    async def _has_leader(self) -> bool:
        return self.operator.leader() is not None

    # -- what must hold while the faults continue ---------------------------------------------------

    async def _check_progress(self) -> None:
        client = Client(self.client_network, "probe")
        began_s = steady_s = self.loop.time()
        while self.loop.time() < steady_s + STEADY_S:
            if self._watching.done():
                self._watching.result()
            asked_s = self.loop.time()
            node = self.rng.choice(self._majority)
            works = await client.append_once(node) and await client.read_all(node, "linearizable")
            if not works or self.loop.time() > asked_s + REQUEST_S:
                steady_s = self.loop.time()
            assert steady_s < began_s + BOUND_S, (
                f"the healthy majority does not work after {BOUND_S} s; {self._describe_nodes()}"
            )
            await asyncio.sleep(0.2)
        self.trace(f"the majority works {steady_s - began_s:.1f} s after it became healthy")

    async def _check_reports(self, minority: list[SimNode]) -> None:
        """A member that has lacked an entry for long is named by the leader, and is no reserve for a failure."""
        committed = max(host.node.driver.commit_index for host in self._majority if host.node is not None)
        await asyncio.sleep(STALLED_MS / 1_000)
        stuck = [host for host in minority if host.node and host.node.driver.core.log.durable < committed]

        async def is_reported() -> bool:
            leader = self.operator.leader()
            if leader is None or leader.cluster is None:
                return False
            view = msgspec.convert(leader.cluster.view() | {"mode": "cluster"}, Cluster)
            named = {finding.subject for finding in of_own_view(view) if finding.level != "info"}
            names = {host.name for host in stuck if host.node and host.node.driver.durable_index < committed}
            margin = max(view.quorum.margin, leader.cluster.monitor.stats()["quorum_margin"])
            return names <= named and margin <= len(minority) - len(names)

        await self._eventually(is_reported, 10, "reporting the members that are stuck")

    async def _check_history(self) -> None:
        host = self._majority[0]
        await self._eventually(
            lambda: Client(self.client_network, "last").read_all(host, "linearizable"), BOUND_S
        )
        await self._check_responses(host)

    # -- the faults --------------------------------------------------------------------------------

    def _links(self, node: SimNode) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
        """Returns the pairs from `node` to the others, and those from the others to `node`."""
        outgoing = [(node.board, other.board) for other in self.nodes if other is not node]
        return outgoing, [(to, source) for source, to in outgoing]

    def _repeat(self, begin: Callable[[], object], end: Callable[[], object]) -> None:
        """Lets a fault come and go for good, in a rhythm that the seed determines."""
        bad_s, good_s = self.rng.choice((0.5, 2, 4, 8)), self.rng.choice((0.3, 1, 3))
        self.trace(f"it lasts for {bad_s} s, and pauses for {good_s} s")

        async def repeat() -> None:
            while True:
                begin()
                await asyncio.sleep(bad_s)
                end()
                await asyncio.sleep(good_s)

        self._repeating.append(self.loop.create_task(repeat()))

    def _dead(self, node: SimNode) -> None:
        node.power_off()

    def _frozen(self, node: SimNode) -> None:
        assert node.process is not None
        self.loop.pause(node.process)

    def _deaf(self, node: SimNode) -> None:
        self.network.cuts.update(self._links(node)[1])

    def _mute(self, node: SimNode) -> None:
        self.network.cuts.update(self._links(node)[0])

    def _cannot_be_dialled(self, node: SimNode) -> None:
        self.network.block_dialling(self._links(node)[1])

    def _cannot_dial(self, node: SimNode) -> None:
        self.network.block_dialling(self._links(node)[0])

    def _reaches_one(self, node: SimNode) -> None:
        bridge = self.rng.choice(self._majority).board
        self.network.cuts.update(pair for pairs in self._links(node) for pair in pairs if bridge not in pair)

    def _random_links(self, node: SimNode) -> None:
        for pairs in self._links(node):
            self.network.cuts.update(pair for pair in pairs if self.rng.random() < 0.25)
            self.network.block_dialling([pair for pair in pairs if self.rng.random() < 0.25])

    def _slow_links(self, node: SimNode) -> None:
        outgoing, incoming = self._links(node)
        delay_s = self.rng.choice((0.4, 1, 2))
        self.trace(f"they take {delay_s} s")

        async def slow_down() -> None:
            # A sudden delay would look like silence and end the term. This way, the election timeout keeps pace.
            for step in range(1, 9):
                self.network.extra_delays_s |= dict.fromkeys(outgoing + incoming, delay_s * step / 8)
                await asyncio.sleep(1)

        self._repeating.append(self.loop.create_task(slow_down()))

    def _flapping_links(self, node: SimNode) -> None:
        outgoing, incoming = self._links(node)
        cuts = self.network.cuts
        pairs = set(outgoing + incoming) - cuts
        self._repeat(lambda: cuts.update(pairs), lambda: cuts.difference_update(pairs))

    def _flapping_process(self, node: SimNode) -> None:
        self._repeat(
            lambda: node.process and self.loop.pause(node.process),
            lambda: node.process and self.loop.resume(node.process),
        )

    def _crashing(self, node: SimNode) -> None:
        self._repeat(node.power_off, node.start)

    def _slow_disk(self, node: SimNode) -> None:
        node.faults = DiskFaults(sync_delay_ms=self.rng.choice((1_500, 1_900, 3_500)))
        self.trace(f"a sync takes {node.faults.sync_delay_ms} ms")

    def _full_disk(self, node: SimNode) -> None:
        node.faults = DiskFaults(full=True)

    def _hanging_disk(self, node: SimNode) -> None:
        node.hangs = lambda _worker: True

    def _hanging_databases(self, node: SimNode) -> None:
        """The databases are on a disk of their own. Either its writes hang, or its reads as well."""
        hanging = self.rng.choice(({"writer"}, {"writer", "reader", "fetch", "conditions"}))
        node.hangs = hanging.__contains__


if __name__ == "__main__":
    main(int(sys.argv[1]), LivenessSimulation)
