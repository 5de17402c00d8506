"""Deletes and cuts cost an alarm only what concerns it, and do not change what it concludes."""

from __future__ import annotations

from random import Random

import pytest

from shoal.features.alarms.sensors import watched_sensors
from shoal.store.state import cuts
from shoal.store.streams.streams import LocalStreams
from shoal.testing.clock import FakeClock
from tests.support.fixtures.alarms import HOT, report, stepped, surveyed

FROZEN = {"kind": "unchanged", "field": "celsius"}
TANKS = ["tank-1", "tank-2", "tank-3"]


@pytest.fixture
async def lab(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


@pytest.fixture
def reads(monkeypatch):
    """The calls with which alarms look at the past of streams."""
    calls = []

    def count(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(name) or original(*a, **k))

    for name in ("read_page", "exists", "list_page"):
        count(LocalStreams, name)
    count(watched_sensors, "read_latest")
    return calls


async def cut(lab, stream, keep):
    await lab.store.streams.scavenge(stream, keep_versions=keep, require_snapshot=False)


@pytest.mark.parametrize("condition", [FROZEN, HOT, HOT | {"above": 10}], ids=["frozen", "normal", "waiting"])
@pytest.mark.parametrize("removal", ["other cut", "other deleted", "own cut"])
async def test_a_removal_makes_an_alarm_read_no_sensor_again(lab, reads, condition, removal):
    for stream in (*TANKS, "log"):
        await report(lab, stream, [{"celsius": 20}] * 40)
    await lab.set(condition | {"stream": "tank-*"}, 36_000)
    await surveyed(lab, 1)
    if removal == "other deleted":
        await lab.store.streams.delete("log")
    for stream in {"other cut": ["log"], "own cut": TANKS}.get(removal, ()):
        await lab.add(stream, 20)
        await lab.after()
        await cut(lab, stream, 20)
    reads.clear()
    for stream in TANKS:
        await lab.add(stream, 20)
    await surveyed(lab, 1)
    assert reads == []


async def test_one_stream_is_read_to_replace_the_deleted_proof_that_the_field_exists(lab, reads):
    for stream in TANKS:
        await lab.add(stream, 20)
    await lab.set(HOT)
    await lab.store.streams.delete(TANKS[0])
    reads.clear()
    await lab.after()
    assert reads.count("read_page") == 1
    assert lab.alarms.get("a").view().warning is None


async def test_a_silence_alarm_lists_its_streams_again_only_if_one_was_deleted(lab, reads):
    for stream in (*TANKS, "log"):
        await report(lab, stream)
    await lab.set({"kind": "silent", "stream": "tank-*"}, 60)
    assert len(await lab.after(100)) == len(TANKS)
    await cut(lab, "tank-1", 1)
    await lab.store.streams.delete("log")
    reads.clear()
    assert await lab.after(1) == []
    assert reads == []
    await lab.store.streams.delete("tank-2")
    assert await lab.after(600) == ["over: tank-2 was deleted"]


@pytest.mark.parametrize("condition", [FROZEN, HOT])
async def test_an_incident_that_outlasts_its_events_is_told_once(lab, condition):
    await lab.set(condition, 120)
    told = []
    for _ in range(10):
        await lab.add("a", 40)
        await cut(lab, "a", 1)
        told += await lab.after(60)
    assert len(told) == 1


async def test_a_delete_is_noticed_among_more_removals_than_are_logged(lab, monkeypatch):
    monkeypatch.setattr(cuts, "LOGGED_STREAMS", 2)
    for stream in TANKS:
        await report(lab, stream, [{"celsius": 40}] * 2)
    await lab.set(HOT)
    await lab.after()
    await lab.store.streams.delete("tank-1")
    for stream in TANKS[1:]:
        await cut(lab, stream, 1)
    assert await lab.after(600) == ["over: tank-1 was deleted"]


async def test_a_late_reading_counts_once_the_newer_ones_are_cut(lab):
    await lab.set(HOT)
    await lab.add("a", 20)
    await lab.add("a", None)
    await lab.after()
    await cut(lab, "a", 1)
    await lab.add("a", 40, ago_s=2)
    assert await lab.after(600) == ["firing: celsius in a is 40, above 30"]


@pytest.mark.parametrize(
    ("others", "keep"), [(0, 0), (0, 1), (20, 20)], ids=["deleted", "pace cut", "field cut"]
)
async def test_a_sensor_is_surveyed_at_once_if_a_removal_takes_what_it_was_judged_by(
    lab, reads, others, keep
):
    await report(lab, "a", [{"celsius": 20}] * 20)
    for _ in range(others):
        await report(lab, "a", [{"other": 1}])
    await lab.set(HOT)
    await surveyed(lab, 0)
    await (cut(lab, "a", keep) if keep else lab.store.streams.delete("a"))
    reads.clear()
    await surveyed(lab, 0)
    assert "read_latest" in reads


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("condition", [FROZEN, HOT], ids=["frozen", "hot"])
async def test_an_alarm_tells_the_same_with_and_without_cuts(lab, condition, seed):
    random = Random(seed)
    for site in ("cut", "whole"):
        await lab.set(condition | {"stream": f"{site}-*"}, 300, site)
    values = dict.fromkeys(TANKS, 40)
    # This many of a stream's events reach back to its newest reading.
    needed = dict.fromkeys(TANKS, 0)
    incidents = 0
    for _ in range(80):
        for tank in TANKS:
            if random.random() < 0.08:
                values[tank] = random.choice([20, 40, 41, None])
            ago_s = random.choice([None] * 8 + [30, 210])
            needed[tank] = needed[tank] + 1 if ago_s or values[tank] is None else 1
            for site in ("cut", "whole"):
                await lab.add(f"{site}-{tank}", values[tank], ago_s)
        told = await lab.after()
        tank = random.choice(TANKS)
        if random.random() < 0.05:
            for site in ("cut", "whole"):
                await lab.store.streams.delete(f"{site}-{tank}")
        else:
            await cut(lab, f"cut-{tank}", needed[tank] + random.choice([0, 2, 20]))
        # The incidents within a backlog are read from the events, so a cut can hide them.
        told = [each for each in told + await lab.after(50) if not each.startswith("past")]
        assert sorted(each.replace("cut-", "whole-") for each in told if "cut-" in each) == sorted(
            each for each in told if "whole-" in each
        )
        incidents += len(told)
    assert incidents
