"""A cluster goes from a release to today's code and back, board by board, while clients append, read and consume."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import shoal
from shoal.client import RemoteStore
from shoal.testing.history import History
from shoal.testing.history_checks import check
from shoal_host.bench.scenarios.cluster.outage_clients import silence
from shoal_host.bench.scenarios.cluster.shoal_nodes import writer
from shoal_host.lab.final import read_final
from shoal_host.lab.recorder import OperationRecord, Recorder
from shoal_host.lab.workload import Workload, drain_all
from tests.support.released.cluster import cluster, exchange
from tests.support.simulation.seeds import FIRST_SEED, in_soak

ROUNDS = in_soak(4)
"""How often the cluster is updated and returned."""
ROUND_LIMIT_S = 120
SEED = FIRST_SEED + 1
CLIENTS = 2
CONSUMERS = 1
WRITERS = 2
TIMED = "timed"
"""The store of the writers whose waits are measured; the history of the others is that of the store `main`."""
PULLED = "lab"
"""The subscription of the lab's consumer."""
PUSHED = "pushed"
BETWEEN_S = 0.005
"""So that the writers leave the boards their cores."""
PATIENCE_S = 30.0


@dataclass
class Seen:
    """What clients of `shoal.connect` met."""

    acknowledged: list[float] = field(default_factory=list)
    """When each append was, by `time.monotonic`."""
    delivered: dict[int, str] = field(default_factory=dict)
    """Streams by position, in the order in which events were pushed for the first time."""

    def out_of_order(self) -> list[str]:
        """Events that came after a later one of their stream."""
        last: dict[str, int] = {}
        found = []
        for position, stream_id in self.delivered.items():
            if position < last.get(stream_id, 0):
                found.append(f"position {position} of {stream_id} came after {last[stream_id]}")
            last[stream_id] = position
        return found


async def append(urls: Sequence[str], number: int, seen: Seen) -> None:
    """One event after another, each at the version that the last answer gave. No error is expected at all."""
    async with shoal.connect(*urls, store=TIMED) as store:
        append_next = writer(store, f"writer-{number}")
        while True:
            await append_next()
            seen.acknowledged.append(time.monotonic())
            await asyncio.sleep(BETWEEN_S)


async def consume(urls: Sequence[str], seen: Seen) -> None:
    """Be pushed every event of the store `main`, those of a stream in their order."""
    async with AsyncExitStack() as stack:
        store = await stack.enter_async_context(shoal.connect(*urls))
        pushed = store.subscriptions.subscribe("all", None, PUSHED, ordered=True)
        subscription = await stack.enter_async_context(pushed)
        async for event in subscription:
            seen.delivered.setdefault(event.position, event.stream_id)
            await subscription.ack(event)


@asynccontextmanager
async def at_work(*clients: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """They run while the block does. Raises what one of them failed with."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(client) for client in clients]
        yield
        for task in tasks:
            task.cancel()


@dataclass
class Outcome:
    """What all rounds came to; the gaps are the longest times without any acknowledged append, in seconds."""

    violations: list[str]
    """What the judges of `shoal lab` found in the history of its clients, and boards that hold other events."""
    events: int
    """In the store `main` at the end."""
    timed: int
    """Events in the other store."""
    seen: Seen
    update_gaps: list[float]
    return_gaps: list[float]


async def roll(directory: Path, release: Path) -> Outcome:
    """Update and return under load, then compare what the boards hold and what was delivered."""
    update_gaps: list[float] = []
    return_gaps: list[float] = []
    with Recorder(directory / "history.ndjson") as recorder:
        async with cluster(directory, release, stores=f"main,{TIMED}") as members:
            seen, urls = Seen(), [member.url for member in members]
            writers = [append(urls, number, seen) for number in range(WRITERS)]
            load = Workload(CLIENTS, SEED, members, recorder, consumers=CONSUMERS)
            async with load, at_work(*writers, consume(urls, seen)):
                for _ in range(ROUNDS):
                    for to, gaps in ((None, update_gaps), (release, return_gaps)):
                        began = time.monotonic()
                        await exchange(members, to, members)
                        gaps.append(silence(seen.acknowledged, began, time.monotonic()))
                load.check()
            final, differences = await read_final(members)
            timed = (await members[0].ask(f"/v1/stores/{TIMED}/events?limit=1"))["head"]
            async with (
                at_work(consume(urls, seen)),
                shoal.connect(*urls) as store,
                asyncio.timeout(PATIENCE_S),
            ):
                while await lag(store, PULLED):  # until the leases have expired that nobody acked
                    await drain_all(SEED, members, recorder)
                while await lag(store, PUSHED):  # noqa: ASYNC110 - the boards tell nobody
                    await asyncio.sleep(0.02)
    operations = [line.operation for line in recorder.lines if isinstance(line, OperationRecord)]
    violations = differences + check(History(operations, final))
    return Outcome(violations, len(final), timed, seen, update_gaps, return_gaps)


async def lag(store: RemoteStore, name: str) -> int:
    """How many events the subscription has not settled."""
    return (await store.subscriptions.stats(name)).lag


@pytest.mark.timeout(ROUND_LIMIT_S * ROUNDS)
@pytest.mark.soak
async def test_a_rolling_update_and_its_return_lose_nothing(
    release: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    outcome = await roll(tmp_path, release)
    with capsys.disabled():
        sys.stdout.write(
            f"\nseed {SEED}, {len(outcome.seen.acknowledged)} appends by `shoal.connect`; longest time without one: "
            f"{max(outcome.update_gaps):.2f} s in an update, {max(outcome.return_gaps):.2f} s in a return\n"
        )
    unanswered = outcome.timed - len(outcome.seen.acknowledged)
    assert 0 <= unanswered <= WRITERS, "appends are lost, or there twice"
    assert outcome.violations == []
    assert len(outcome.seen.delivered) == outcome.events
    assert outcome.seen.out_of_order() == []
