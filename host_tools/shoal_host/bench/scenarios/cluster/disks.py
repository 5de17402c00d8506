"""Measures elections and outages in a cluster whose disks are slow, stall or hang.

The nodes have small journals, so they often start a new journal segment. Starting one takes several syncs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from shoal.errors import ShoalError
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import JobFailed
from shoal_host.bench.harness.rows import Row, measured
from shoal_host.bench.scenarios.cluster import shoal_nodes
from shoal_host.bench.scenarios.cluster.outage_clients import AckLog, clients
from shoal_host.lab.cluster import LabCluster
from shoal_host.lab.faulty_files import DiskFaults
from shoal_host.lab.network import Proxies

_SYNC_DELAY_MS: Final = 30
_STALL_MS: Final = 3_000
_HANG_MS: Final = 10_000
_MINUTE_S: Final = 60.0
_PAUSE_S: Final = 2.0


async def slow(bench: Bench) -> list[Row]:
    """Add 30 ms to each sync, and stall a follower's disk for 3 s every minute."""
    async with _lab(bench) as (lab, watched):
        for node in lab.nodes:
            await node.set_disk_faults(DiskFaults(sync_delay_ms=_SYNC_DELAY_MS))
        await asyncio.sleep(_PAUSE_S)
        leader = await _leader(lab)
        term = await lab.term()
        began = time.monotonic()
        stalls = await _stall_periodically(lab, (leader + 1) % len(lab.nodes), bench.sizes.slow_disk_s)
        ended = time.monotonic()
        elections = lab.elections_since(term)
    acknowledged = watched.acknowledged(began, ended)
    longest_s = watched.longest_outage(began, ended)
    return [slow_row(elections, ended - began, stalls, acknowledged, longest_s)]


def slow_row(elections: int, seconds: float, stalls: int, acknowledged: int, longest_s: float) -> Row:
    """Build the result row. Every term that was seen counts as an election, even if no leader was elected in it."""
    what = f"{_SYNC_DELAY_MS} ms more per sync, {stalls} stalls of {_STALL_MS / 1000:g} s on a follower"
    what += f", {seconds:.0f} s"
    details = {"rate": acknowledged / seconds, "stalls": stalls, "longest_outage_s": longest_s}
    return measured("cluster-slow-disk", what, "elections", [elections], **details)


async def _stall_periodically(lab: LabCluster, follower: int, seconds: float) -> int:
    """Stall the follower's disk in the middle of each minute, at least once. Returns the number of stalls."""
    end = time.monotonic() + seconds
    stalls = 0
    while (left := end - time.monotonic()) > 0:
        turn = min(_MINUTE_S, left)
        await _watch_terms(lab, turn / 2)
        stalls += 1
        faults = DiskFaults(sync_delay_ms=_SYNC_DELAY_MS, stall=stalls, stall_ms=_STALL_MS)
        await lab.nodes[follower].set_disk_faults(faults)
        await _watch_terms(lab, turn / 2)
    return stalls


async def _watch_terms(lab: LabCluster, seconds: float) -> None:
    """Wait for `seconds`, and ask the nodes about four times a second, so that `lab` sees the terms that occur."""
    for _ in range(looks := 1 + int(4 * seconds)):
        await asyncio.gather(lab.infos(), asyncio.sleep(seconds / looks))


async def hung(bench: Bench) -> list[Row]:
    """Measure the outage when one sync of the leader takes 10 s."""
    outages: list[float] = []
    async with _lab(bench) as (lab, watched):
        for _ in range(bench.sizes.pauses):
            await asyncio.sleep(_PAUSE_S)
            leader = await _leader(lab)
            await lab.nodes[leader].set_disk_faults(DiskFaults(stall=len(outages) + 1, stall_ms=_HANG_MS))
            began = time.monotonic()
            await asyncio.sleep(_HANG_MS / 1000)
            outages.append(watched.longest_outage(began, time.monotonic()))
    return [hung_row(outages, watched.errors)]


def hung_row(outages: list[float], errors: list[str]) -> Row:
    """Build the result row for the hung-disk scenario."""
    what = f"a sync of the leader hangs for {_HANG_MS / 1000:g} s: longest time without a response"
    return measured("cluster-hung-disk", f"{what}, {len(outages)} trials", "s", outages, errors=errors)


@asynccontextmanager
async def _lab(bench: Bench) -> AsyncIterator[tuple[LabCluster, AckLog]]:
    """Run three nodes whose disk faults can be injected, and clients that append to them. Raises JobFailed."""
    died: list[str] = []
    try:
        with bench.scratch("disks") as directory:
            async with (
                LabCluster(await shoal_nodes.places(directory), Proxies(()), died.append) as lab,
                clients([node.url for node in lab.nodes]) as watched,
            ):
                yield lab, watched
    except ShoalError as error:
        raise JobFailed("; ".join([*died, " ".join(str(error).split())])) from error
    if died:
        raise JobFailed(died[0])


async def _leader(lab: LabCluster) -> int:
    """Wait until there is a leader, and return its index in `lab.nodes`. Raises JobFailed."""
    end = time.monotonic() + _MINUTE_S
    while time.monotonic() < end:
        leader = await lab.leader()
        if leader is not None:
            return leader
        await asyncio.sleep(_PAUSE_S / 10)
    raise JobFailed("no leader was elected")
