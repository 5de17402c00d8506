"""Tests that looking only at the streams near a limit changes nothing that retention removes or reports."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shoal.model.time.steady_time import STEADY_MS
from shoal.node.node import Dependencies
from shoal.storage.queries import queries, retention
from shoal.store import retention as plans
from shoal.store.streams import near_limits
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent, timestamp
from tests.support.fixtures.nodes import events, opened, small

MINUTE_MS = 60_000
NAMES = ["a", "s-0", "s-1", "s-2", "s-3", "s-4", "s-é", "t"]


async def change(store: Any, clock: FakeClock, random: Random) -> None:
    name, kind = random.choice(NAMES), random.randrange(10)
    kept = await store.streams.read(name, allow_removed=True) if await store.streams.exists(name) else []
    if kind < 5 or not kept:
        shifts_ms = random.choices([0, 0, 0, -500 * MINUTE_MS, 500 * MINUTE_MS], k=random.randint(1, 9))
        times = [timestamp((clock.epoch_ms() + each) * 1_000) for each in shifts_ms]
        await store.streams.append(name, ANY_VERSION, [NewEvent("e", {}, occurred_at=each) for each in times])
    elif kind == 5:
        await store.snapshots.save(name, random.choice(kept).version, {})
    elif kind == 6:
        await store.streams.scavenge(name, before_version=random.choice(kept).version, require_snapshot=False)
    else:
        clock.advance(random.choice([1, 5, 150]) * MINUTE_MS)


def every_stream(pages, policy, before_us, **_):
    return pages(policy, before_us, every_stream=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_plans_and_rounds_equal_those_that_examine_every_stream(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "PAGE_STREAMS", 2)
    monkeypatch.setattr(retention, "SCAN_POSITIONS", 16)
    age = {"max_age_ms": 160 * MINUTE_MS}
    limits: dict[str, Any] = [age, {"max_count": 6}, {"max_bytes": 1_500}, age | {"max_count": 9}][seed % 4]

    async def run(*, is_oracle: bool) -> list[object]:
        clock, random, seen = FakeClock(), Random(seed), list[object]()
        async with opened(small(tmp_path / str(is_oracle)), Dependencies(clock=clock)) as node:
            store = node.store("main")
            store.retention.stop_timer()
            if is_oracle:
                near = store.retention._near
                monkeypatch.setattr(near, "pages", partial(every_stream, near.pages))
            await store.retention.set("s-*", **limits)
            clock.advance(STEADY_MS)
            for step in range(40):
                await change(store, clock, random)
                plan, findings = await store.retention.explain("s-*")
                assert await store.retention.examine("s-*") == findings
                if step % 4 == 0:
                    await store.retention.enforce()
                seen += [plan, await store.streams.count_readable()]
        return seen

    found = await run(is_oracle=False)
    assert found == await run(is_oracle=True)
    assert any(getattr(each, "events", 0) for each in found)


async def test_a_later_round_searches_only_the_streams_that_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    searched: list[object] = []

    def recording(*arguments: Any) -> Any:
        searched.append(arguments[3])
        return retention.near_limits(*arguments)

    monkeypatch.setattr(queries, "near_limits", recording)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        store.retention.stop_timer()
        for name in NAMES:
            await store.streams.append(name, ANY_VERSION, events(3))
        await store.retention.set("*", max_count=5)
        await store.retention.enforce()
        await store.streams.append("t", ANY_VERSION, events(1))
        await store.streams.scavenge("a", keep_versions=2, require_snapshot=False)
        await store.retention.enforce()
    assert [[NAMES[number - 1] for number in each] for each in searched] == [NAMES, ["a", "t"]]


@pytest.mark.parametrize(
    ("limit", "value", "planned"),
    [("streams", 3, (3, True)), ("streams", 7, (7, False)), ("seconds", -1, (1, True))],
)
async def test_a_plan_counts_only_some_streams_and_the_policy_applies_to_all(
    tmp_path, monkeypatch, limit, value, planned
) -> None:
    monkeypatch.setattr(plans, "PREVIEW", plans.PREVIEW._replace(**{limit: value}))
    monkeypatch.setattr(near_limits, "MOST_STREAMS", 4)
    monkeypatch.setattr(retention, "PAGE_STREAMS", 2)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        store.retention.stop_timer()
        for name in NAMES:
            await store.streams.append(name, ANY_VERSION, events(1 if name == "a" else 2))
        for plan in (await store.retention.set("*", max_count=1), await store.retention.get("*")):
            assert (plan.streams, plan.at_least) == planned
        await store.retention.enforce()
        assert await store.streams.count_readable() == (8, 8)


async def test_a_partial_plan_keeps_the_finding_about_a_stream_that_it_has_not_reached(
    tmp_path, monkeypatch
) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        store.retention.stop_timer()
        for name in NAMES:
            await store.streams.append(name, ANY_VERSION, events(2))
        await store.subscriptions.create("stream", "t", "slow")
        await store.retention.set("*", max_count=1)
        monkeypatch.setattr(plans, "PREVIEW", plans.PREVIEW._replace(streams=2))
        assert (await store.retention.get("*")).at_least
        assert [each.kind for each in store.retention.findings()] == ["retention-held"]
