"""Measures reads of a store whose streams were written in turn, so that each page holds events of many streams."""

from __future__ import annotations

import asyncio
import os
import statistics
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final

import aiohttp
import psutil

import shoal
from shoal.security.certificates import make_ca
from shoal.security.identity import issue
from shoal.types import EventFilter
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import JobFailed, call, first_line_after_s, shoald
from shoal_host.bench.harness.rows import Row, check_count, compared, timed
from shoal_host.bench.harness.workload import CLUSTER_ID, COMMON_TYPE, SENSORS, fill_in_turn
from shoal_host.bench.scenarios import backup
from shoal_host.bench.scenarios.cluster import nats, shoal_nodes
from shoal_host.local.children import discard, poll
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import Place, cluster_options

_SEARCHES: Final = 50
_CATCH_UP_S: Final = 900
_SHOAL: Final = ("-m", "shoal_host.cli")


async def rows(bench: Bench) -> list[Row]:
    """Measure the bytes that verification and new nodes read, and the time of a pattern that matches no stream."""
    events = bench.sizes.sensor_events
    with bench.scratch("interleaved") as directory:
        first, second, third = await shoal_nodes.places(directory)
        data_dir = str(first.data_dir)
        small = str(directory / "small")
        size = await call(int, fill_in_turn, data_dir, events)
        await call(int, fill_in_turn, small, events // 10)

        def row(name: str, who: str, read: int) -> Row:
            what = f"read by {who}, {events:,} events of {len(SENSORS)} interleaved streams"
            return compared(
                f"read-by-{name}", what, "MB", [(read / 1e6, size / 1e6)], "the size of the store"
            )

        times = await call(list[list[float]], search_in_turn, data_dir, small, bench.sizes.phases)
        what = f"a stream pattern that matches no stream, among {events:,} events"
        found = [compared("no-match", what, "ms", times, f"among {events // 10:,}")]
        found.append(row("verify", "shoal verify", await call(int, verify, data_dir)))
        async with shoald(first.data_dir) as node, aiohttp.ClientSession(raise_for_status=True) as session:
            before = _read(node.pid)
            async with session.post(f"{node.url}/v1/verify") as response:
                check_count("verified", (await response.json())["events"], events)
            found.append(row("verify-http", "POST /v1/verify", _read(node.pid) - before))
            await call(backup.Saved, backup.save, str(directory), node.port)
        found.append(row("follower", "a new follower", await _follower(first, second, events)))
        try:
            read = await _on_jetstream(bench, directory / "backup", third, events)
        except JobFailed as error:
            return [*found, Row("read-by-jetstream", "read by a new node on JetStream", problem=str(error))]
        return [*found, row("jetstream", "a new node on JetStream", read)]


def _read(pid: int) -> int:
    """Return the bytes that a process has requested from the kernel, whether they came from its cache or the disk."""
    return int(psutil.Process(pid).io_counters().read_chars)


async def verify(data_dir: str) -> int:
    """Run `shoal verify`, and return the bytes read, which Linux adds to the parent's. Runs in a child process."""
    before = _read(os.getpid())
    await first_line_after_s(*_SHOAL, "verify", "--data-dir", data_dir)
    return _read(os.getpid()) - before


async def search_in_turn(large_dir: str, small_dir: str, phases: int) -> list[list[float]]:
    """Return the median milliseconds of a search in each of two stores, for each phase. Runs in a child process."""

    async def search(store: shoal.Store) -> None:
        for types in ((), (COMMON_TYPE,)):
            selection = EventFilter(stream_pattern="none-*", types=types)
            page = await store.streams.read_events(selection)
            while page.next < page.head:
                page = await store.streams.read_events(selection, page.next)

    found = []
    async with shoal.open(data_dir=large_dir) as large, shoal.open(data_dir=small_dir) as small:
        for _ in range(phases):
            pairs = [(await timed(search(large)), await timed(search(small))) for _ in range(_SEARCHES)]
            found.append([1_000 * statistics.median(each) for each in zip(*pairs, strict=True)])
    return found


async def _follower(leader: Place, new: Place, events: int) -> int:
    """Add an empty node to the one that has the store, and return the bytes that it reads."""

    def options(place: Place, _: Sequence[Place]) -> list[str]:
        chosen = cluster_options(place, (leader, new))
        chosen[chosen.index("--bootstrap-expect") + 1] = "1" if place is leader else "0"
        return chosen

    authority = await asyncio.to_thread(make_ca, CLUSTER_ID)
    leader, new = (replace(each, tls_dir=each.data_dir.with_suffix(".tls")) for each in (leader, new))
    for each in (leader, new):
        await asyncio.to_thread(issue, authority, each.node_id, each.data_dir.with_suffix(".tls"))
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(shoal_nodes.running_cluster([leader], options))
        joining = LocalCluster([new], discard, options)
        stack.push_async_callback(joining.stop)
        await joining.restart(0)
        await first_line_after_s(
            *_SHOAL, "cluster", "add", new.peer_listen, "--role", "learner", "--url", leader.url
        )
        return await _read_when_caught_up(joining, events)


async def _on_jetstream(bench: Bench, file: Path, place: Place, events: int) -> int:
    async with nats.running(bench) as servers, AsyncExitStack() as stack:
        await first_line_after_s(*_SHOAL, "restore", str(file), *servers.options)
        joining = LocalCluster([place], discard, servers.node_options)
        stack.push_async_callback(joining.stop)
        await joining.restart(0)
        return await _read_when_caught_up(joining, events)


async def _read_when_caught_up(joining: LocalCluster, events: int) -> int:
    """Wait until the only node of `joining` has all events, and return the bytes that it has read since it started."""

    async def has_all() -> bool:
        try:
            async with session.get(
                f"{joining.places[0].url}/v1/events?consistency=local&limit=1"
            ) as response:
                return response.ok and (await response.json())["head"] >= events
        except aiohttp.ClientConnectionError:  # the node is starting
            return False

    async with aiohttp.ClientSession() as session, asyncio.timeout(_CATCH_UP_S):
        await poll(has_all, 0.25)
    return _read(joining.nodes[0].child.process.pid)
