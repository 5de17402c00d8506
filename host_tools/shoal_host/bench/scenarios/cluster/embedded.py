"""Measures a cluster member that is embedded in the benchmark process, first as leader and then as follower."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, Literal, NamedTuple

import aiohttp
import msgspec

from shoal.base.futures import cancel_and_wait
from shoal.cluster.cluster_node import ClusterNode
from shoal.config import load
from shoal.errors import ShoalError
from shoal.peers.hello import Pong
from shoal.peers.link import Link
from shoal.store.local import LocalStore
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import append_for
from shoal_host.bench.harness.probe import mean_disk, probe_disk
from shoal_host.bench.harness.processes import on_best_loop
from shoal_host.bench.harness.rows import Row, Spread, compared, latency_details, percentile, timed
from shoal_host.bench.harness.workload import shape_label
from shoal_host.bench.scenarios.cluster import shoal_nodes
from shoal_host.bench.scenarios.writes import Phase, rate_row
from shoal_host.local.children import discard
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import Place, cluster_options

Side = Literal["leader", "follower"]
_STORE: Final = "main"
_TIMEOUT_S: Final = 30
_PAUSE_S: Final = 0.05
_READS: Final = 300
_numbers = count(1 << 40)  # ping sequence numbers, too high to collide with the transport's own pings


class Shape(msgspec.Struct, frozen=True):
    """An append workload: where it runs (leader or follower) and its size."""

    name: str
    side: Side
    writers: int
    batch: int


SHAPES: Final = (
    Shape("cluster-leader-1", "leader", 1, 1),
    Shape("cluster-leader-64", "leader", 64, 1),
    Shape("cluster-leader-batch-100", "leader", 1, 100),
    Shape("cluster-follower-64", "follower", 64, 1),
)
SIDES: Final[tuple[Side, ...]] = ("leader", "follower")


class Reads(msgspec.Struct, frozen=True):
    """The latencies of linearizable reads and of round trips to a peer, measured in the same run."""

    p50_s: float
    p99_s: float
    trip_s: float
    unconfirmed_s: float
    """The median latency of a read with `consistency="leader"`, which does not contact a quorum."""


class Found(NamedTuple):
    """The results of one repetition. `appends` is keyed by workload name, and `reads` by the member's role."""

    appends: dict[str, Phase]
    reads: dict[Side, Reads]


class Peer:
    """Measures the round trip to a peer with a ping on Raft's TLS connection. The ping bypasses Raft and the disk."""

    def __init__(self, member: ClusterNode, node_id: str) -> None:
        self._dialler = member.transport._diallers[node_id]  # noqa: SLF001 - only the benchmark times single pings
        self._before = self._dialler.on_pong
        self._awaited: dict[int, asyncio.Future[None]] = {}
        self._dialler.on_pong = self._on_pong  # type: ignore[method-assign]  # to receive the pong directly

    def _on_pong(self, link: Link, pong: Pong) -> None:
        awaited = self._awaited.pop(pong.number, None)
        if awaited is None:
            self._before(link, pong)
        else:
            awaited.set_result(None)

    async def round_trip(self) -> float:
        """Ping the peer and return the seconds until the pong. Raises ConnectionError if there is no connection."""
        link = self._dialler.control
        if link is None or not link.ready:
            raise ConnectionError(f"there is no connection to {self._dialler.node_id}")
        number = next(_numbers)
        self._awaited[number] = asyncio.get_running_loop().create_future()
        awaited = self._awaited[number]
        began = time.perf_counter()
        link.ping(number)
        await awaited
        return time.perf_counter() - began


async def rows(bench: Bench) -> list[Row]:
    """Measure embedded appends and linearizable reads in a three-node cluster."""
    found = await bench.run_phases(Found, phase, bench.sizes.phase_s, bench.sizes.probe_s)
    made = [appends_row(shape, [appends[shape.name] for appends, _ in found]) for shape in SHAPES]
    return made + [reads_row(side, [reads[side] for _, reads in found]) for side in SIDES]


def appends_row(shape: Shape, found: list[Phase]) -> Row:
    """The result row for one append workload."""
    side = "on the leader" if shape.side == "leader" else "through a follower"
    return rate_row(shape.name, f"three nodes, {side}: {shape_label(shape.writers, shape.batch)}", found)


def reads_row(side: Side, found: list[Reads]) -> Row:
    """Build the row that compares the median read latency on `side` with the median round trip to a peer."""
    what = f"three nodes, linearizable read on {'the leader' if side == 'leader' else 'a follower'}: p50"
    pairs = [(one.p50_s * 1000, one.trip_s * 1000) for one in found]
    details = latency_details(found) | {
        "without_quorum_p50_ms": Spread.of(one.unconfirmed_s * 1000 for one in found)
    }
    return compared(f"cluster-read-{side}", what, "ms", pairs, "peer round trips (ms)", **details)


@on_best_loop
async def phase(directory: str, seconds: float, probe_s: float) -> Found:
    """Start a cluster, and benchmark its embedded node first as the leader and then as a follower.

    Runs in a child process.
    """
    appends: dict[str, Phase] = {}
    reads: dict[Side, Reads] = {}
    place = Path(directory)
    places = await shoal_nodes.places(place)
    async with embedded_member(places) as (member, store):
        peer = Peer(member, places[1].node_id)
        for side in SIDES:
            await take_role(member, places, side)
            reads[side] = await measure_reads(store, peer)
            for shape in SHAPES:
                if shape.side == side:
                    before = probe_disk(place, probe_s)
                    done = await append_for(store, seconds, shape.writers, shape.batch, shape.name)
                    appends[shape.name] = Phase(done, mean_disk(before, probe_disk(place, probe_s)))
    return Found(appends, reads)


async def measure_reads(store: LocalStore, peer: Peer) -> Reads:
    """Time single reads and bare network round trips in turn, so that both are measured under the same load."""
    read = partial(store.streams.get_version, "nobody")
    turns = [
        (
            await peer.round_trip(),
            await timed(read(consistency="linearizable")),
            await timed(read(consistency="leader")),
        )
        for _ in range(_READS)
    ]
    trips, took, unconfirmed = map(list, zip(*turns, strict=True))
    return Reads(
        percentile(took, 50), percentile(took, 99), percentile(trips, 50), percentile(unconfirmed, 50)
    )


@asynccontextmanager
async def embedded_member(places: list[Place]) -> AsyncIterator[tuple[ClusterNode, LocalStore]]:
    """Run the first member in this process and the others as `shoald`."""
    own = places[0]
    others = places[1:]
    values = {
        "data_dir": str(own.data_dir),
        "node_id": own.node_id,
        "mode": "cluster",
        "peer_listen": own.peer_listen,
        "bootstrap_expect": str(len(places)),
        "discovery.methods": "static",
        "seeds": [place.peer_listen for place in others],
        "tls_dir": str(own.tls_dir),
    }
    running = LocalCluster(others, discard, lambda place, _: cluster_options(place, places))
    starting = asyncio.create_task(running.start())
    try:
        async with await ClusterNode.open(load(values, {}, None)) as member:
            await member.start()
            await starting
            async with asyncio.timeout(_TIMEOUT_S):
                while _STORE not in member.node.stores:  # noqa: ASYNC110 - no event signals a new store
                    await asyncio.sleep(_PAUSE_S)
            yield member, member.node.store(_STORE)
    finally:
        await cancel_and_wait(starting)
        await running.stop()


async def take_role(member: ClusterNode, places: list[Place], side: Side) -> None:
    """Transfer the leadership until the embedded member has the role `side`. Raises TimeoutError."""
    own = places[0].node_id
    urls = {place.node_id: place.url for place in places}
    wanted = own if side == "leader" else places[1].node_id
    async with asyncio.timeout(_TIMEOUT_S):
        while (leader := member.node.driver.core.leader) is None or (leader == own) != (side == "leader"):
            # A leadership transfer may be refused if the leader has just changed. The loop then retries.
            if leader == own:
                with suppress(ShoalError):
                    await member.members.transfer(wanted)
            elif leader is not None:
                url = f"{urls[leader]}/v1/cluster/transfer-leader"
                async with aiohttp.request("POST", url, json={"node_id": wanted}) as response:
                    await response.read()
            await asyncio.sleep(_PAUSE_S)
