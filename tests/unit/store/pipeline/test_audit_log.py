"""The audit log records what was destroyed, with what it takes to undo that."""

from __future__ import annotations

import logging

import pytest

from shoal import ANY_VERSION, NewEvent
from shoal.errors import WrongExpectedVersion
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def store(clock) -> MemoryStore:
    return MemoryStore("main", clock)


@pytest.fixture
def logged(caplog):
    """Return a function that takes the new lines."""
    caplog.set_level(logging.INFO, "shoal.audit")

    def take() -> list[str]:
        lines = [each.getMessage() for each in caplog.records if each.name == "shoal.audit"]
        caplog.clear()
        return [each.removeprefix("store main: ") for each in lines]

    return take


async def fill(store, stream_id: str, count: int = 5) -> None:
    await store.streams.append(stream_id, ANY_VERSION, [NewEvent("t", {"card": "4111"})] * count)


async def test_deletes_and_scavenges_are_logged_with_their_versions(store, logged) -> None:
    await fill(store, "a")
    await store.streams.scavenge("a", keep_versions=2, require_snapshot=False)
    await store.streams.delete("a")
    await store.streams.delete("a", hard=True)
    assert logged() == [
        "scavenged stream 'a', removing versions 0 to 2",
        "deleted stream 'a', with versions 3 to 4",
        "deleted stream 'a' permanently, with no readable events",
    ]


async def test_a_policy_is_logged_with_the_former_one(store, logged) -> None:
    await store.retention.set("home-*", name="home", max_count=100, roll_up_ms=60_000)
    await store.retention.set("home-*", name="home", max_bytes=200, roll_up_ms=0)
    await store.retention.remove("home")
    first, second = "(pattern='home-*', max_count=100, roll_up_ms=60000)", "(pattern='home-*', max_bytes=200)"
    assert logged() == [
        f"changed retention policy 'home' from none to {first}",
        f"changed retention policy 'home' from {first} to {second}",
        f"changed retention policy 'home' from {second} to none",
    ]


async def test_a_subscription_is_logged_with_its_former_checkpoint(store, logged) -> None:
    await fill(store, "a")
    await store.subscriptions.create("stream", "a", "mails", start_from=4)
    await store.subscriptions.reset("mails", 1)
    await store.subscriptions.unsubscribe("mails")
    assert logged() == [
        "reset subscription 'mails' from checkpoint 4 to checkpoint 1",
        "deleted subscription 'mails' at checkpoint 1",
    ]


async def test_removed_roll_ups_are_logged_but_not_the_work_of_retention(store, logged) -> None:
    readings = [NewEvent("t", {"c": 1}, occurred_at=f"2020-01-0{day}T00:00:00Z") for day in (1, 2, 3)]
    await store.streams.append("a", ANY_VERSION, readings)
    await store.retention.set("a", max_count=1, roll_up_ms=3_600_000)
    logged()
    await store.retention.enforce()
    assert (len(await store.streams.read("a", allow_removed=True)), logged()) == (1, [])
    await store.streams.scavenge("a", before="2021-01-01T00:00:00Z", roll_ups=True, dry_run=True)
    await store.streams.scavenge("a", before="2021-01-01T00:00:00Z", roll_ups=True)
    assert logged() == ["scavenged stream 'a', removing 2 roll-ups"]


async def test_a_call_that_changes_nothing_is_not_logged(store, logged) -> None:
    await fill(store, "a")
    await store.retention.set("a", max_count=100)
    await store.streams.delete("erased", hard=True)
    logged()
    await store.retention.set("a", max_count=100)
    await store.streams.delete("erased", hard=True)
    await store.streams.delete("missing")
    await store.streams.scavenge("a", keep_versions=1, require_snapshot=False, dry_run=True)
    await store.streams.scavenge("a", keep_versions=9, require_snapshot=False)
    with pytest.raises(WrongExpectedVersion):
        await store.streams.delete("a", expected_version=0)
    assert logged() == []


async def test_beyond_ten_a_minute_only_soft_deletes_and_scavenges_share_a_summary(
    store, clock, logged
) -> None:
    for minute in range(2):
        for number in range(30):
            await fill(store, f"s{number:02}")
        await store.streams.scavenge_matching("s0*", keep_versions=1, require_snapshot=False)
        await store.streams.scavenge("s10", keep_versions=1, require_snapshot=False)
        clock.advance(59_000)
        for number in range(30):
            await store.streams.delete(f"s{number:02}")
            await store.streams.delete(f"erased-{minute}-{number}", hard=True)
        lines = logged()
        assert (len(lines), sum("permanently" in each for each in lines)) == (40, 30)
        clock.advance(1_000)
        await store.streams.exists("s00")
        (summary,) = logged()
        assert summary.startswith(
            "1 more scavenge and 30 more soft deletes in the last minute, beginning with 's10'"
        )
        assert summary.count(" in main") == 10
