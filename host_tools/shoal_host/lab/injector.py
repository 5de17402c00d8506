"""Injects the scheduled faults and reverts them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from shoal.config import DEFAULT_JETSTREAM_CLUSTER
from shoal_host.lab.cluster import LabCluster
from shoal_host.lab.faulty_files import DiskFaults
from shoal_host.lab.replacement import Replacer
from shoal_host.lab.schedule import NATS_KINDS, Fault
from shoal_host.local.nats_servers import NatsServer, NatsServers


class Injector:
    """Injects faults into one cluster, and reports each action to `log`."""

    def __init__(self, cluster: LabCluster, replacer: Replacer, log: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._replacer = replacer
        self._log = log
        self._stalls = 0
        """The number of disk stalls so far. A node stalls once whenever `DiskFaults.stall` changes."""
        self.last = ""
        """The latest fault and its place."""
        self._active: list[tuple[Fault, int]] = []
        """The faults of nodes that `end` must revert, each with the index of its node."""
        self._faulty_servers: list[NatsServer] = []

    async def pause_leader(self, seconds: float) -> None:
        """Pause the leader for `seconds`, and then let it run for as long."""
        node = self._cluster.nodes[await self._leader_or_free_node(set())]
        self._announce(f"pause ({seconds:g} s) at {node.node_id}")
        node.pause()
        try:
            await asyncio.sleep(seconds)
        finally:
            node.resume()
        await asyncio.sleep(seconds)

    def _announce(self, fault: str) -> None:
        self.last = fault
        self._log(fault)

    async def begin(self, faults: tuple[Fault, ...]) -> list[str]:
        """Inject the faults, and return the ids of the affected nodes and servers. Raises Unavailable."""
        if faults[0].kind == "replace":
            self.last = str(faults[0])
            return await self._replacer.run(faults[0])
        taken = {fault.target for fault in faults if fault.kind not in NATS_KINDS}
        for fault in faults:
            if self._cluster.nats is not None and fault.kind in NATS_KINDS:
                await self._begin_at_server(fault, self._cluster.nats)
                continue
            target = await self._leader_or_free_node(taken) if fault.target is None else fault.target
            if fault.kind == "rollback":
                await self._cluster.until_serving("the fault before a rollback")
                # If the target is the leader, take the next node.
                target = (target + (target == await self._cluster.leader())) % len(self._cluster.nodes)
            await self._begin(fault, target)
            self._active.append((fault, target))
        if faults[0].until_failover:
            await self._cluster.until_serving(f"{faults[0].kind} at one of the NATS servers")
        nodes = [self._cluster.nodes[target].node_id for _, target in self._active]
        return nodes + [server.name for server in self._faulty_servers]

    async def end(self) -> None:
        """Revert all faults, restart the nodes that are down, and wait until they are ready. Raises Unavailable."""
        active, self._active = self._active, []
        await self._cluster.network.heal()
        for fault, target in active:
            if fault.kind == "rollback":
                await self._cluster.nodes[target].roll_back()
            self._cluster.nodes[target].resume()
            await self._cluster.nodes[target].set_disk_faults(DiskFaults())
        servers, self._faulty_servers = self._faulty_servers, []
        for server in servers:
            server.resume()
            server.start()
        if self._cluster.nats is not None:
            await asyncio.to_thread(self._cluster.nats.wait_ready)
        down = [node for node in self._cluster.nodes if not node.running]
        for node in down:
            await node.start()
        await asyncio.gather(*(node.ready() for node in down))
        if self._cluster.nats is not None or any(fault.kind == "rollback" for fault, _ in active):
            await self._cluster.until_serving(f"the end of the {self.last}")

    async def _begin_at_server(self, fault: Fault, nats: NatsServers) -> None:
        from shoal.jetstream.names import Names

        if fault.kind == "nats-kill-all":
            servers = nats.servers
        elif fault.target is None:
            leader = await asyncio.to_thread(nats.stream_leader, Names(DEFAULT_JETSTREAM_CLUSTER).stream)
            servers = [leader or nats.servers[0]]
        else:
            servers = [nats.servers[fault.target % len(nats.servers)]]
        self._announce(f"{fault} at {' '.join(server.name for server in servers)}")
        self._faulty_servers += servers
        for server in servers:
            if fault.kind == "nats-pause":
                server.pause()
            else:
                server.kill()

    async def _leader_or_free_node(self, taken: set[int | None]) -> int:
        leader = await self._cluster.leader()
        if leader is not None and leader not in taken:
            return leader
        return next(number for number in range(len(self._cluster.nodes)) if number not in taken)

    async def _begin(self, fault: Fault, target: int) -> None:
        node = self._cluster.nodes[target]
        self._announce(f"{fault} at {node.node_id}")
        match fault.kind:
            case "kill":
                await node.kill()
            case "restart":
                await node.stop()
            case "wipe":
                await node.wipe()
            case "rollback":
                await node.take_image()
            case "pause":
                node.pause()
            case "cut":
                await self._cut(target, outwards=True)
                await self._cut(target, outwards=False)
            case "one-way":
                await self._cut(target, outwards=fault.outwards)
            case "delay":
                await self._cluster.network.delay(target, fault.amount_ms)
            case "slow-disk" if fault.once:
                self._stalls += 1
                await node.set_disk_faults(DiskFaults(stall=self._stalls, stall_ms=fault.amount_ms))
            case "slow-disk":
                await node.set_disk_faults(DiskFaults(sync_delay_ms=fault.amount_ms))
            case "full-disk":
                # In JetStream mode, expect that the node may stop. It must store every committed entry, so it stops
                # when even the disk space kept in reserve is full.
                node.may_stop_when_full = self._cluster.nats is not None
                await node.set_disk_faults(DiskFaults(full=True))

    async def _cut(self, target: int, *, outwards: bool) -> None:
        # In the lab network, the indexes of the NATS servers follow those of the nodes.
        for other in range(len(self._cluster.nodes) + len(self._cluster.servers)):
            if other != target:
                source, end = (target, other) if outwards else (other, target)
                await self._cluster.network.cut(source, end)
