"""Measures nodes whose log is on three NATS servers, and compares them with `nats-py` and with a Raft cluster."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from shoal import config
from shoal.config import DEFAULT_JETSTREAM_CLUSTER
from shoal.store.local import LocalStore
from shoal_host.bench.harness import load
from shoal_host.bench.harness.bench import PHASES, Bench
from shoal_host.bench.harness.load import WRITERS, Load, append_for
from shoal_host.bench.harness.processes import call, first_line_after_s, on_best_loop, shoald
from shoal_host.bench.harness.rows import Pairs, Row, compared, measured, timed
from shoal_host.bench.scenarios import backup
from shoal_host.bench.scenarios.cluster import embedded, nats, outages, shoal_nodes
from shoal_host.local.children import discard, poll
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import Place, jetstream_options
from shoal_host.local.nats_servers import NatsServers

_BATCH: Final = 100
_MOST_KILLS: Final = 5
_READY_S: Final = 30
_RAFT: Final = "shoal's own cluster of three"


async def appends(bench: Bench) -> list[Row]:
    """Measure append rates in JetStream mode, with the writers running in the leader's own process."""
    async with nats.running(bench) as servers:
        arguments = (servers.options, servers.servers[0].port, bench.sizes.phase_s)
        single, batches = await bench.run_job(list[list[list[float]]], embedded_rates, *arguments)
        plain = f"nats-py with 64 tasks, on NATS {servers.servers[0].monitor('/varz').get('version')}"
    return [
        rate_row("jetstream-64", "one node: 64 writers in its process", single, plain),
        rate_row("jetstream-batch-100", "three nodes: 1 writer, 100 events per append", batches, _RAFT),
    ]


def rate_row(name: str, what: str, pairs: Pairs, against: str) -> Row:
    """Build a row that compares an event rate on JetStream with the baseline's rate."""
    return compared(name, f"JetStream, {what}", "events/s", pairs, against)


@on_best_loop
async def embedded_rates(directory: str, options: list[str], port: int, seconds: float) -> list[Pairs]:
    """Measure the append rates of single events and of batches, each paired with a baseline rate.

    Single events are measured without followers, because their baseline (plain publishing to NATS) has no readers
    either. Runs in a child process.
    """
    own, *others = await shoal_nodes.places(Path(directory, "jetstream"))
    lan = await shoal_nodes.places(Path(directory, "raft"))
    followers = LocalCluster(others, discard, partial(jetstream_options, options))
    rate = partial(_append_rate, seconds)
    async with _embedded_leader(own, options) as store, AsyncExitStack() as stack:
        async with nats.publisher(port) as publish:
            single = [
                (await rate(store, WRITERS, 1, n), (await load.drive([publish] * WRITERS, seconds)).rate)
                for n in range(PHASES)
            ]
        stack.push_async_callback(followers.stop)
        await followers.start()
        member, other = await stack.enter_async_context(embedded.embedded_member(lan))
        await embedded.take_role(member, lan, "leader")
        batches = [(await rate(store, 1, _BATCH, n), await rate(other, 1, _BATCH, n)) for n in range(PHASES)]
    return [single, batches]


async def _append_rate(seconds: float, store: LocalStore, writers: int, batch: int, phase: int) -> float:
    return (await append_for(store, seconds, writers, batch, f"measured-{batch}-{phase}")).rate


@asynccontextmanager
async def _embedded_leader(place: Place, options: list[str]) -> AsyncIterator[LocalStore]:
    """Run the first node of a new JetStream cluster in this process, and yield its default store."""
    from shoal.jetstream.service import JetStreamNode  # needs the optional NATS client

    given = dict(zip(options[::2], options[1::2], strict=True))
    values = {
        "data_dir": str(place.data_dir),
        "mode": "jetstream",
        "nats.servers": given["--nats"],
        "nats.monitor_urls": given["--nats-monitor"],
    }
    async with await JetStreamNode.open(config.load(values, {}, None)) as member:
        await member.start()
        async with asyncio.timeout(_READY_S):
            # `poll` needs an awaitable, and `asyncio.sleep(0, value)` is one that returns `value`.
            await poll(lambda: asyncio.sleep(0, config.DEFAULT_STORE in member.node.stores), 0.05)
        yield member.node.store(config.DEFAULT_STORE)


async def http(bench: Bench) -> list[Row]:
    """Compare HTTP append rates on JetStream and on Raft.

    Then measure the CPU time that JetStream nodes need to receive events from an output connector.
    """
    seconds = bench.sizes.phase_s

    async def rate(places: list[Place], prefix: str) -> float:
        return (await call(Load, load.run_load, shoal_nodes.ports_of(places), WRITERS, seconds, prefix)).rate

    with bench.scratch("jetstream-http") as directory:
        ours, lan = [await shoal_nodes.places(directory / name) for name in ("jetstream", "raft")]
        async with (
            nats.running(bench) as servers,
            shoal_nodes.running_cluster(ours, servers.node_options) as cluster,
        ):
            async with shoal_nodes.running_cluster(lan):
                phases = range(bench.sizes.phases + 1)
                _warm_up, *pairs = [(await rate(ours, f"p{n}"), await rate(lan, f"p{n}")) for n in phases]
            costs = [await _cpu_row(cluster, servers, seconds * 2, batch) for batch in (1, _BATCH)]
    return [rate_row("jetstream-http", "HTTP to three nodes, 64 connections", pairs, _RAFT), *costs]


async def _cpu_row(cluster: LocalCluster, servers: NatsServers, seconds: float, batch: int) -> Row:
    """Measure CPU time per event, which is less sensitive than throughput to other load on the machine."""
    nodes = [psutil.Process(node.child.process.pid) for node in cluster.nodes.values()]
    brokers = [psutil.Process(server.process.pid) for server in servers.servers if server.process]
    ports = shoal_nodes.ports_of(list(cluster.places))
    # The first two CPU times are those in user mode and in the kernel.
    before = [sum(process.cpu_times()[:2]) for process in nodes + brokers]
    sent = await call(Load, load.run_sites, ports, WRITERS, seconds, batch)
    used_us = [
        (sum(process.cpu_times()[:2]) - earlier) * 1e6 / (sent.requests * batch)
        for process, earlier in zip(nodes + brokers, before, strict=True)
    ]
    nodes_us = used_us[: len(nodes)]
    servers_us = used_us[len(nodes) :]
    what = f"JetStream, 64 outputs feed three nodes, {batch} per request: CPU time of the busiest node"
    pairs = [(max(nodes_us), max(sum(servers_us), 1e-3))]
    details = {"nodes_us": nodes_us, "servers_us": servers_us, "events_per_s": sent.rate * batch}
    return compared(
        f"jetstream-cpu-{batch}", what, "µs/event", pairs, "all NATS servers, µs/event", **details
    )


async def killed(bench: Bench) -> list[Row]:
    """Measure the outage after the leader is killed. The NATS servers keep running."""
    trials = min(bench.sizes.kills, _MOST_KILLS)
    async with nats.running(bench) as servers:
        took, errors = await outages.kill_leaders(bench, trials, servers.node_options)
    what = f"JetStream, leader killed: next acknowledged append, {trials} trials"
    return [measured("jetstream-killed", what, "s", took, trials_s=took, errors=errors)]


async def new_node(bench: Bench) -> list[Row]:
    """Measure how long a new node takes to become ready when JetStream already holds a large store."""
    large = await bench.large()
    pairs = []
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(bench.scratch("jetstream-new-node"))
        async with shoald(large.data_dir) as source:
            await call(backup.Saved, backup.save, str(directory), source.port)
        servers = await stack.enter_async_context(nats.running(bench))
        file = str(directory / "backup")
        await first_line_after_s("-m", "shoal_host.cli", "restore", file, *servers.options)
        for place in await shoal_nodes.places(directory):
            copy = await bench.run_job(backup.Saved, download, servers.urls[0])
            node = LocalCluster([place], discard, servers.node_options)
            stack.push_async_callback(node.stop)
            pairs.append((await timed(node.start()), copy.seconds))
    what = f"JetStream, a new node on a store of {large.events:,} events is ready"
    against = "downloading the copy with nats-py, s"
    return [compared("jetstream-new-node", what, "s", pairs, against, copy_bytes=copy.size)]


@on_best_loop
async def download(directory: str, url: str) -> backup.Saved:
    """Download the database copy from NATS into one file, and sync the file. Runs in a child process."""
    from nats import connect

    from shoal.jetstream.names import Names

    async with await connect(url) as client:
        bucket = await client.jetstream().object_store(Names(DEFAULT_JETSTREAM_CLUSTER, None).bucket)
        databases = await bucket.list()
        began = time.perf_counter()
        with Path(directory, "copy").open("wb") as file:  # noqa: ASYNC230 - this process does nothing else
            for database in databases:
                await bucket.get(database.name, writeinto=file)
            os.fsync(file.fileno())
            return backup.Saved(file.tell(), time.perf_counter() - began)
