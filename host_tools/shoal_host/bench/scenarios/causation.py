"""Checks that following a chain of causes does not become slower as a store grows."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import shoal
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.rows import Row, check_count, compared

_DEPTH: Final = 1_000
_REPEATS: Final = 15


async def chain(bench: Bench) -> list[Row]:
    """Time the read of a causation chain in two stores, one ten times as large as the other."""
    events = bench.sizes.large_events
    depth = min(_DEPTH, events // 100)
    small, large = await bench.run_job(list[list[float]], chain_ms, events, depth)
    what = f"a chain of depth {depth:,} among {events:,} events"
    pairs = zip(large, small, strict=True)
    return [compared("causation", what, "ms", pairs, f"among {events // 10:,}")]


async def chain_ms(directory: str, events: int, depth: int) -> list[list[float]]:
    """Time the reading of a causation chain in a small store and in a large store.

    Runs in a child process.
    """
    paths = (Path(directory) / "small", Path(directory) / "large")
    for path, size in zip(paths, (events // 10, events), strict=True):
        async with shoal.open(data_dir=path) as store:
            for link in range(depth):
                cause = {"causation_id": f"link-{link - 1}"} if link else {}
                batch = [NewEvent("measured", {"number": number}) for number in range(size // depth - 1)]
                batch.append(NewEvent("reacted", {}, metadata=cause, event_id=f"link-{link}"))
                await store.streams.append(f"stream-{link % 50}", ANY_VERSION, batch)
    found: list[list[float]] = [[], []]
    async with shoal.open(data_dir=paths[0]) as small, shoal.open(data_dir=paths[1]) as large:
        for store, took_ms in [*zip((small, large), found, strict=True)] * _REPEATS:
            began = time.perf_counter()
            length = len((await store.causation.get_chain(f"link-{depth - 1}")).events)
            took_ms.append((time.perf_counter() - began) * 1000)
            check_count("in the chain", length, depth)
    return found
