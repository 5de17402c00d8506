"""Faults for simulated nodes: power cuts, restarts, partitions, paused processes, bad disks and wrong clocks."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from shoal.errors import ShoalError
from shoal.raft.errors import ChangeRefused
from shoal_host.lab.faulty_files import DiskFaults
from tests.support.simulation.sim_loop import SimLoop
from tests.support.simulation.sim_network import SimNetwork
from tests.support.simulation.sim_node import SimNode

YEAR_US = 31_557_600_000_000


class Faults:
    """Injects random faults until `heal` is called."""

    def __init__(
        self,
        loop: SimLoop,
        rng: random.Random,
        network: SimNetwork,
        nodes: list[SimNode],
        trace: Callable[[str], None],
    ) -> None:
        self._loop = loop
        self._rng = rng
        self._network = network
        self._nodes = nodes
        self._trace = trace
        self._stalls = 0
        self._restarting: set[SimNode] = set()
        self._pending: set[asyncio.Task[None]] = set()
        self._healed = asyncio.Event()
        self.tally: Counter[str] = Counter()

    async def run(self, seconds: float, pause_s: float) -> None:
        """Injects a fault about every `pause_s` for `seconds`."""
        rng = self._rng
        self._healed.clear()
        actions = (
            (self._power_cut, 4),
            (self._many_lose_power, 2),
            (self._restart, 1.5),
            (self._partition, 3),
            (self._cut_one_way, 2),
            (self._reset, 2),
            (self._stop_process, 2),
            (self._slow_disk, 2),
            (self._stall, 2),
            (self._fill_disk, 1),
            (self._step_clock, 1),
            (self.transfer, 2),
            (self._be_unruly, 1),
        )
        end_s = self._loop.time() + seconds
        while self._loop.time() < end_s:
            await asyncio.sleep(rng.random() * 2 * pause_s)
            action = rng.choices([each for each, _ in actions], [weight for _, weight in actions])[0]
            self.tally[action.__name__.removeprefix("_")] += 1
            action()

    async def heal(self) -> None:
        """Ends all faults and starts every node that is down."""
        self._healed.set()
        self._trace("all faults are healed")
        self._network.heal()
        for node in self._nodes:
            node.faults = node.usual
            if node.process is not None:
                self._loop.resume(node.process)
        while self._pending:
            await asyncio.wait(self._pending)
        for node in self._nodes:
            if node.process is None:
                node.start()

    def restart_if_failed(self, node: SimNode) -> None:
        """Restarts a process that has failed, as systemd does, or that must install a copy of the databases."""
        if node.failure is not None and node.process is not None:
            self._off(node, self._rng.random())
        elif node.must_reopen and self._restart_gracefully(node):
            self.tally["databases copied"] += 1

    async def shut_down(self, node: SimNode) -> None:
        """Stops a node in order and unplugs it. A node that cannot react loses power."""
        node.unplugged = True
        while True:
            # A pending restart may concern an earlier process that has lost power, so one attempt is not enough.
            if not self._restart_gracefully(node) and node not in self._restarting:
                node.power_off()
            if node.process is None:
                return
            await asyncio.sleep(0.01)

    # -- what may happen -------------------------------------------------------------------------

    def _some(self) -> SimNode:
        return self._rng.choice(self._nodes)

    def _after(self, most_s: float, call: Callable[[], None]) -> None:
        """Schedules `call` to end a fault after a random delay."""

        async def later() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._rng.random() * most_s):
                    await self._healed.wait()
            call()

        task = self._loop.create_task(later())
        self._pending.add(task)
        task.add_done_callback(self._pending.discard)

    def _off(self, node: SimNode, most_s: float) -> None:
        node.power_off()
        self._after(most_s, lambda: node.start() if node.process is None else None)

    def _power_cut(self) -> None:
        node = self._some()
        if node.process is not None:
            self._off(node, self._rng.choice((0.2, 2, 6)))

    def _many_lose_power(self) -> None:
        chosen = self._rng.sample(self._nodes, self._rng.randint(len(self._nodes) // 2 + 1, len(self._nodes)))
        self._trace(f"{', '.join(node.board for node in chosen)} lose power")
        for node in chosen:
            if node.process is not None:
                self._off(node, self._rng.choice((0.2, 2, 8)))

    def _restart(self) -> None:
        self._restart_gracefully(self._some())

    def _restart_gracefully(self, node: SimNode) -> bool:
        process = node.process
        if process is None or node.node is None or process.stopped or node in self._restarting:
            return False
        self._trace(f"{node.board} is restarted")
        self._restarting.add(node)

        async def restart() -> None:
            stopping = self._loop.spawn(process, node.stop())
            await asyncio.wait({stopping}, timeout=15)
            self._restarting.remove(node)
            if node.process is not process:
                return
            if not stopping.done():
                self._trace(f"{node.board} does not end and is killed")
                self.tally["killed"] += 1
                node.power_off()
            else:
                stopping.result()
                node.closed()
            node.start()

        task = self._loop.create_task(restart())
        self._pending.add(task)
        task.add_done_callback(self._pending.discard)
        return True

    def _cut(self, pairs: set[tuple[str, str]], most_s: float) -> None:
        self._trace(f"cut {sorted(pairs)}")
        self._network.cuts |= pairs
        self._after(most_s, lambda: self._network.cuts.difference_update(pairs))

    def _partition(self) -> None:
        names = [node.board for node in self._nodes]
        leading = [node.board for node in self._nodes if node.node is not None and node.node.driver.serves]
        side = set(self._rng.sample(names, self._rng.randint(1, len(names) - 1)))
        if leading and self._rng.random() < 0.5:
            side = {leading[0]}
        pairs = {(a, b) for a in names for b in names if (a in side) != (b in side)}
        self._cut(pairs, self._rng.choice((1, 5, 8)))

    def _cut_one_way(self) -> None:
        a, b = self._rng.sample([node.board for node in self._nodes], 2)
        self._cut({(a, b)}, self._rng.choice((1, 5)))

    def _reset(self) -> None:
        names = [node.board for node in self._nodes]
        lines = [(a, b) for a in names for b in names if a != b]
        self._network.reset(self._rng.sample(lines, self._rng.randint(1, len(lines))))

    def _stop_process(self) -> None:
        node = self._some()
        process = node.process
        if process is None or process.stopped:
            return
        self._trace(f"{node.board} is stopped")
        self._loop.pause(process)
        self._after(self._rng.choice((0.5, 3, 8)), lambda: self._loop.resume(process))

    def _slow_disk(self) -> None:
        node = self._some()
        delay_ms = self._rng.choice((5, 50, 300))
        self._trace(f"{node.board} has a disk that takes {delay_ms} ms")
        node.faults = DiskFaults(sync_delay_ms=delay_ms)
        self._after(8, lambda: setattr(node, "faults", node.usual))

    def _stall(self) -> None:
        node = self._some()
        self._stalls += 1
        stall_ms = self._rng.choice((500, 2_000, 6_000))
        self._trace(f"{node.board} has a disk that hangs for {stall_ms} ms")
        node.faults = DiskFaults(node.usual.sync_delay_ms, self._stalls, stall_ms)

    def _fill_disk(self) -> None:
        node = self._some()
        self._trace(f"{node.board} has a full disk")
        node.faults = DiskFaults(full=True)
        self._after(6, lambda: setattr(node, "faults", node.usual))

    def _step_clock(self) -> None:
        node = self._some()
        node.clock.wall_us = self._rng.choice((0, -5, 1, 30)) * YEAR_US + self._rng.randint(-(10**9), 10**9)
        node.clock.quality = self._rng.choice(("ntp", "rtc", "unknown"))
        self._trace(f"{node.board} has its clock off by {node.clock.wall_us / YEAR_US:.1f} years")

    def transfer(self) -> None:
        """Causes an election by a transfer of leadership."""
        for host in self._nodes:
            if host.node is not None and host.process is not None and host.node.driver.serves:
                try:
                    chosen = host.process.context.copy().run(host.node.driver.transfer, None)
                except (ShoalError, ChangeRefused):
                    continue
                self._trace(f"{host.board} transfers leadership to {chosen}")

    def _be_unruly(self) -> None:
        self._trace("the network repeats and drops")
        self._network.repeats, self._network.drops = self._rng.choice(((0.1, 0.0), (0.05, 0.05), (0.3, 0.2)))

        def restore_network() -> None:
            self._network.repeats = self._network.drops = 0.0

        self._after(5, restore_network)
