"""Measures a cluster member that is embedded in the benchmark process, first as leader and then as follower."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.probe import Disk, probe_disk
from shoal_host.bench.harness.processes import on_best_loop
from shoal_host.bench.harness.rows import (
    Ratio,
    Row,
    Spread,
    Target,
    at_least,
    at_most,
    latency_details,
    percentile,
)
from shoal_host.bench.harness.workload import append_for
from shoal_host.bench.scenarios.cluster import shoal_nodes
from shoal_host.local.children import discard

if TYPE_CHECKING:
    from shoal.cluster.cluster_node import ClusterNode
    from shoal.peers.link import Link
    from shoal.store.local import LocalStore
    from shoal_host.local.cluster_layout import Place

Side = Literal["leader", "follower"]
_STORE: Final = "main"
_WARM_UP_S: Final = 0.3
_TIMEOUT_S: Final = 30
_PAUSE_S: Final = 0.05
_READS: Final = 300
_numbers = count(1 << 40)  # ping numbers, starting far above those that the transport uses itself


class Shape(msgspec.Struct, frozen=True):
    """An append workload: the member's role, the number of writers, the batch size and the targets to meet."""

    name: str
    side: Side
    writers: int
    batch: int
    must_rate: float | None
    must_ratio: float | None

    @property
    def what(self) -> str:
        """The label of this workload in the report."""
        side = "on the leader" if self.side == "leader" else "through a follower"
        writers = f"{self.writers} writer{'' if self.writers == 1 else 's'}"
        return (
            f"three nodes, {side}: {writers}, {self.batch} event{'' if self.batch == 1 else 's'} per append"
        )


SHAPES: Final = (
    Shape("cluster-leader-1", "leader", 1, 1, None, 0.25),
    Shape("cluster-leader-64", "leader", 64, 1, 12_000, 3),
    Shape("cluster-leader-batch-100", "leader", 1, 100, 40_000, None),
    Shape("cluster-follower-64", "follower", 64, 1, 8_000, 2),
)
SIDES: Final[dict[Side, float]] = {"leader": 1.3, "follower": 2.3}
"""Maps each role to the maximum latency of a linearizable read, as a multiple of the round trip to a peer."""


class Done(msgspec.Struct, frozen=True):
    """The results of one run of appends. `disk_rate` is the mean of the fdatasync rates before and after the run."""

    rate: float
    p50_s: float
    p99_s: float
    disk_rate: float


class Reads(msgspec.Struct, frozen=True):
    """The latencies of linearizable reads and of round trips to a peer, measured in the same run."""

    p50_s: float
    p99_s: float
    trip_s: float
    unconfirmed_s: float
    """The median latency of a read with `consistency="leader"`, which does not contact a quorum."""


class Found(msgspec.Struct, frozen=True):
    """The results of one repetition. `appends` is keyed by workload name, and `reads` by the member's role."""

    appends: dict[str, Done]
    reads: dict[Side, Reads]


class Peer:
    """Measures the round trip to a peer with a ping on Raft's TLS connection. The ping bypasses Raft and the disk."""

    def __init__(self, member: ClusterNode, node_id: str) -> None:
        self._dialler = member.transport._diallers[node_id]  # noqa: SLF001 - only the benchmark times single pings
        self._before = self._dialler.on_pong
        self._awaited: dict[int, asyncio.Future[None]] = {}
        self._dialler.on_pong = self._on_pong  # type: ignore[method-assign]  # to receive the pong directly

    def _on_pong(self, link: Link, number: int) -> None:
        awaited = self._awaited.pop(number, None)
        if awaited is None:
            self._before(link, number)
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
    made = [appends_row(shape, [one.appends[shape.name] for one in found]) for shape in SHAPES]
    return made + [reads_row(side, [one.reads[side] for one in found]) for side in SIDES]


def appends_row(shape: Shape, found: list[Done]) -> Row:
    """The result row for one append workload."""
    rate = Spread.of(one.rate for one in found)
    ratio = Spread.of(one.rate / one.disk_rate for one in found)
    targets: list[Target] = []
    if shape.must_rate is not None:
        text = f"{shape.must_rate:,.0f}/s (idle 2-core machine)"
        targets.append(at_least(text, rate.median, shape.must_rate))
    if shape.must_ratio is not None:
        targets.append(at_least(f"{shape.must_ratio:g}x fdatasync rate", ratio.median, shape.must_ratio))
    disk = Spread.of(one.disk_rate for one in found)
    details = {
        "ratio": ratio,
        **latency_details(found),
        "disk_rate": disk,
    }
    against = Ratio(ratio.median, "fdatasync rate", disk.median)
    return Row(shape.name, shape.what, "events/s", rate, against, tuple(targets), details)


def reads_row(side: Side, found: list[Reads]) -> Row:
    """Build the row that compares the median read latency on `side` with the median round trip to a peer."""
    places = "on the leader" if side == "leader" else "on a follower"
    trips = Spread.of(one.p50_s / one.trip_s for one in found)
    must = SIDES[side]
    return Row(
        f"cluster-read-{side}",
        f"three nodes, linearizable read {places}: p50",
        "ms",
        Spread.of(one.p50_s * 1000 for one in found),
        Ratio(trips.median, "peer round trips (ms)", Spread.of(one.trip_s * 1000 for one in found).median),
        (at_most(f"{must:g} peer round trips", trips.median, must),),
        {
            "round_trips": trips,
            "p99_ms": Spread.of(one.p99_s * 1000 for one in found),
            "without_quorum_p50_ms": Spread.of(one.unconfirmed_s * 1000 for one in found),
        },
    )


# --- the job


@on_best_loop
async def phase(directory: str, seconds: float, probe_s: float) -> Found:
    """Start a cluster, measure on the leader, then transfer the leadership and measure as a follower.

    Runs in a child process.
    """
    appends: dict[str, Done] = {}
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
                    appends[shape.name] = await measure_appends(
                        store, shape, seconds, lambda: probe_disk(place, probe_s)
                    )
    return Found(appends, reads)


async def measure_appends(store: LocalStore, shape: Shape, seconds: float, probe: Callable[[], Disk]) -> Done:
    """Measure appends to an open store, whatever its role in the cluster."""
    before = probe()
    await append_for(store, _WARM_UP_S, writers=shape.writers, batch=shape.batch, prefix=f"warm-{shape.name}")
    done = await append_for(store, seconds, writers=shape.writers, batch=shape.batch, prefix=shape.name)
    disk_rate = (before.rate + probe().rate) / 2
    took = done.took_s
    return Done(done.events / done.seconds, percentile(took, 50), percentile(took, 99), disk_rate)


async def measure_reads(store: LocalStore, peer: Peer) -> Reads:
    """Alternate single reads and round trips, so that both run under the same conditions."""
    took: list[float] = []
    trips: list[float] = []
    unconfirmed: list[float] = []
    for _ in range(_READS):
        trips.append(await peer.round_trip())
        began = time.perf_counter()
        await store.streams.get_version("nobody", consistency="linearizable")
        took.append(time.perf_counter() - began)
        began = time.perf_counter()
        await store.streams.get_version("nobody", consistency="leader")
        unconfirmed.append(time.perf_counter() - began)
    return Reads(
        percentile(took, 50), percentile(took, 99), percentile(trips, 50), percentile(unconfirmed, 50)
    )


@asynccontextmanager
async def embedded_member(places: list[Place]) -> AsyncIterator[tuple[ClusterNode, LocalStore]]:
    """Run the first member in this process and the others as `shoald`."""
    from shoal.cluster.cluster_node import ClusterNode
    from shoal.config import load
    from shoal_host.local.cluster import LocalCluster
    from shoal_host.local.cluster_layout import cluster_options

    own, others = places[0], places[1:]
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
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)
        await running.stop()


async def take_role(member: ClusterNode, places: list[Place], side: Side) -> None:
    """Transfer the leadership until the embedded member has the role `side`. Raises TimeoutError."""
    wanted = places[0] if side == "leader" else places[1]
    async with asyncio.timeout(_TIMEOUT_S):
        while (leader := _leader(member)) is None or (leader == places[0].node_id) != (side == "leader"):
            if leader is not None:
                await _transfer(member, places, leader, wanted.node_id)
            await asyncio.sleep(_PAUSE_S)


def _leader(member: ClusterNode) -> str | None:
    return member.node.driver.core.leader


async def _transfer(member: ClusterNode, places: list[Place], leader: str, wanted: str) -> None:
    """Try once to transfer the leadership to `wanted`. Failure is ignored, because the leader may have changed."""
    import aiohttp

    from shoal.errors import ShoalError

    if leader == places[0].node_id:
        try:
            await member.members.transfer(wanted)
        except ShoalError:
            return
    url = next((place.url for place in places[1:] if place.node_id == leader), None)
    if url is not None:
        body: dict[str, Any] = {"node_id": wanted}
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"{url}/v1/cluster/transfer-leader", json=body),
        ):
            return
