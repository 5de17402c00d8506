"""Tests that a subscription's lag equals the number of its unsettled events, for each kind of selector."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions import lag
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import commit, opened, small

SELECTORS = {
    "all": (None, lambda _: True),
    "stream": ("a1", lambda event: event.stream_id == "a1"),
    "event_pattern": ("a*", lambda event: event.stream_id.startswith("a")),
    "event_type": (["t", "u"], lambda event: event.event_type != "v"),
    "tags": (["x", "y"], lambda event: bool(event.tags)),
    "event_payload": ({"n": 1}, lambda event: event.data["n"] == 1),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_the_lag_equals_a_count_of_all_events(tmp_path: Path, monkeypatch, seed: int) -> None:
    for name, value in {"BLOCK_EVENTS": 7, "PAYLOAD_ROWS": 10, "INDEXED_POSITIONS": 20}.items():
        monkeypatch.setattr(lag, name, value)
    random = Random(seed)
    async with opened(small(tmp_path)) as node:
        streams, subscriptions = node.store("main").streams, node.store("main").subscriptions
        settled: dict[str, set[int]] = {kind: set() for kind in SELECTORS}
        for kind, (selector, _) in SELECTORS.items():
            await subscriptions.create(kind, selector, kind)
        for _ in range(25):
            stream_id, kind = random.choice(["a1", "a2", "b"]), random.choice([*SELECTORS])
            events = [
                NewEvent(
                    random.choice("tuv"),
                    {"n": random.randrange(3)},
                    tags=random.sample("xy", random.randrange(3)),
                )
                for _ in range(6)
            ]
            await streams.append(stream_id, ANY_VERSION, events)
            match random.randrange(8):
                case 0 if not any(settled.values()) or random.random() < 0.5:
                    await streams.delete(stream_id, force=True)
                case 1 | 2:
                    await commit(node)
                case 3:
                    await subscriptions.reset(kind, "beginning")
                    settled[kind].clear()
                case _:
                    done = [each for each in await subscriptions.pull(kind, 20) if random.random() < 0.7]
                    if done:
                        await subscriptions.ack_leases(kind, [each.lease for each in done])
                    settled[kind].update(each.position for each in done)
            stored = await streams.read_all(count=1_000)
            for stats in await subscriptions.all_stats():
                matching = {each.position for each in stored if SELECTORS[stats.name][1](each)}
                assert (stats.lag, stats.uncounted) == (len(matching - settled[stats.name]), 0), stats.name


async def test_metrics_count_the_lag_without_a_consumer_or_an_earlier_request(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await node.call("PUT", "/v1/subscriptions/doors", {"type": "stream", "selector": "door"})
        await node.append("door", 1)
        await node.append("kitchen", *range(50))
    async with running_node(tmp_path) as node:
        lines = (await node.call("GET", "/metrics")).body.decode().splitlines()
    assert [line.split()[-1] for line in lines if line.startswith("shoal_subscription_lag")] == ["1.0"]


async def test_an_event_that_is_parked_during_the_count_is_still_counted(tmp_path: Path, monkeypatch) -> None:
    async with opened(small(tmp_path)) as node:
        streams, subscriptions = node.store("main").streams, node.store("main").subscriptions
        await streams.append("s", ANY_VERSION, [NewEvent("t", {})])
        await subscriptions.create("all", None, "sub")
        leases = [each.lease for each in await subscriptions.pull("sub", 1)]
        read = StoreContext.read_applied

        async def read_then_park(context, query, *arguments):
            result = await read(context, query, *arguments)
            if leases:
                await subscriptions.nack("sub", [leases.pop()], "park")
            return result

        monkeypatch.setattr(StoreContext, "read_applied", read_then_park)
        stats = await subscriptions.stats("sub")
        assert not leases
        assert stats.lag + stats.parked == 1
