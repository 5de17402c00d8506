"""Measures how long appends are interrupted when the leader is killed or paused."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.rows import Row, measured
from shoal_host.bench.scenarios.cluster import shoal_nodes
from shoal_host.bench.scenarios.cluster.outage_clients import CLIENTS, AckLog, clients
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import Options, cluster_options

_PAUSE_S: Final = 1.5
"""The pause between trials, which lets the restarted or resumed node catch up."""
_LIMIT_S: Final = 30.0
_PAUSED_S: Final = 8.0


async def killed(bench: Bench) -> list[Row]:
    """Measure the outage after the leader of a Raft cluster is killed."""
    return [killed_row(*await kill_leaders(bench, bench.sizes.kills, cluster_options))]


@asynccontextmanager
async def _loaded(bench: Bench, options: Options) -> AsyncIterator[tuple[LocalCluster, AckLog]]:
    """Run a cluster and clients that append to it."""
    with bench.scratch("outages") as directory:
        places = await shoal_nodes.places(directory)
        urls = [place.url for place in places]
        async with shoal_nodes.running_cluster(places, options) as cluster, clients(urls) as ack_log:
            yield cluster, ack_log


async def kill_leaders(bench: Bench, trials: int, options: Options) -> tuple[list[float], list[str]]:
    """Repeatedly kill the leader. Return the seconds from each kill to the ack of a later append, and all errors."""
    took: list[float] = []
    async with _loaded(bench, options) as (cluster, ack_log):
        for trial in range(trials):
            await asyncio.sleep(_PAUSE_S)
            leader = await _leader(cluster)
            fault_at = time.monotonic()
            await cluster.kill(leader)
            took.append(await _first_after(ack_log, fault_at))
            bench.log(f"    trial {trial + 1}: {took[-1]:.3f} s")
            await cluster.restart(leader)
            await cluster.until_leader_elected()
    return took, ack_log.errors


def killed_row(took: list[float], errors: list[str]) -> Row:
    """Build the result row of the killed-leader benchmark."""
    what = f"leader killed: next acknowledged append, {len(took)} trials"
    return measured("cluster-killed", what, "s", took, trials_s=took, errors=errors)


async def paused(bench: Bench) -> list[Row]:
    """Pause the leader, and measure the longest time that any client waits for a response."""
    gaps: list[float] = []
    hung = 0
    async with _loaded(bench, cluster_options) as (cluster, ack_log):
        for _ in range(bench.sizes.pauses):
            await asyncio.sleep(_PAUSE_S)
            leader = await _leader(cluster)
            fault_at = time.monotonic()
            cluster.nodes[leader].child.send_signal(signal.SIGSTOP)
            await asyncio.sleep(_PAUSED_S)
            end = time.monotonic()
            gaps.append(ack_log.longest_silence(fault_at, end))
            hung += sum(not any(a.began > fault_at for a in acks) for acks in ack_log.acks)
            cluster.nodes[leader].child.send_signal(signal.SIGCONT)
            await cluster.until_leader_elected()
    return [paused_row(gaps, hung, ack_log.errors)]


def paused_row(gaps: list[float], hung: int, errors: list[str]) -> Row:
    """Build the result row. Each of `gaps` is the longest time that any client waited for a response in one trial."""
    what = f"leader paused for {_PAUSED_S:g} s: longest wait of {CLIENTS} clients, {len(gaps)} trials"
    if hung:
        what += f"; {hung} of the waits lasted the whole pause"
    return measured("cluster-paused", what, "s", gaps, trials_s=gaps, hung=hung, errors=errors)


async def _leader(cluster: LocalCluster) -> int:
    """The leader's index. Raises Unavailable."""
    name = await cluster.until_leader_elected()
    return [place.node_id for place in cluster.places].index(name)


async def _first_after(ack_log: AckLog, fault_at: float) -> float:
    """Return the seconds from a fault until an append begun after it is acknowledged, or `_LIMIT_S` on a timeout."""
    while (first := ack_log.first_after(fault_at)) is None and time.monotonic() < fault_at + _LIMIT_S:  # noqa: ASYNC110 - polls a list
        await asyncio.sleep(0.02)
    return _LIMIT_S if first is None else first
