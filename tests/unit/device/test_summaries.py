"""Tests that a board's readings are summarised correctly, and once per minute even after failures."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

import shoal
from shoal.errors import BeginningRemoved, Forbidden, InternalError, StreamNotFound, Timeout
from shoal.store.api import Store
from shoal.types import Event, NewEvent
from shoal_device.minutes import SUMMARISED, Minutes, summarised
from shoal_device.readings import MEASURED
from shoal_device.summaries import READINGS_PER_SNAPSHOT, Summaries

START_US = 1_800_000_000_000_000
STREAM, MINUTES = "board-n1", "board-n1-minutes"


def reading(second: int, **more: Any) -> NewEvent:
    """Build the reading that the board agent would store `second` seconds after the start."""
    data = {
        "measured_epoch_us": START_US + second * 1_000_000,
        "measurements": {"$sum": 1},
        "cpu_percent": second % 60 + 0.5,
        "processes": 100,
        "disks": {"/": {"used_percent": 25.0}},
        "network_sent_bytes": {"$sum": second},
        "temperatures_celsius": {"cpu_thermal": 50.0} if second % 2 else {},
    }
    return NewEvent(MEASURED, data | more)


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Store]:
    async with shoal.open(data_dir=tmp_path) as opened:
        yield opened


class Asleep(Exception):
    """Raised by the fake `sleep`, so that `Summaries.run` ends instead of waiting for the next poll."""


def summaries_of(store: Store, reports: list[str] | None = None) -> Summaries:
    async def sleep(seconds: float) -> None:
        raise Asleep

    messages = [] if reports is None else reports
    return Summaries(store, STREAM, sleep=sleep, report=messages.append)


async def poll_until_idle(summaries: Summaries) -> None:
    while await summaries.poll():
        pass


async def minutes(store: Store) -> list[Event]:
    return await store.streams.read(MINUTES, 0, 10_000)


def test_a_summary_has_count_lowest_highest_sum_and_last() -> None:
    data = summarised([reading(second).data for second in range(60)])
    assert data["measurements"] == {"$sum": 60}
    cpu = {name: value for name, value in data.items() if name.startswith("cpu_percent")}
    assert cpu == {
        "cpu_percent": 59.5,
        "cpu_percent_min": 0.5,
        "cpu_percent_max": 59.5,
        "cpu_percent_sum": {"$sum": 1800.0},
    }
    sent = {name: value for name, value in data.items() if name.startswith("network_sent")}
    assert sent == {
        "network_sent_bytes": {"$sum": 1770},
        "network_sent_bytes_min": 0,
        "network_sent_bytes_max": 59,
        "network_sent_bytes_last": 59,
    }
    assert data["cpu_thermal_celsius_count"] == {"$sum": 30}  # half of the readings had that sensor
    assert data["disks"] == {"/": {"used_percent": 25.0}}
    assert "measurements_dropped" not in data


@pytest.mark.parametrize("temperatures", [None, 21.5, "warm", ["cpu"]])
def test_invalid_values_are_skipped(temperatures: object) -> None:
    data = summarised(
        [{"cpu_percent": "much", "network_sent_bytes": 7, "temperatures_celsius": temperatures}]
    )
    assert data == {"measurements": {"$sum": 1}}


async def test_each_minute_is_summarised_when_the_next_begins(store: Store) -> None:
    summaries = summaries_of(store)
    assert await summaries.poll()  # True means "poll again soon": no reading has arrived yet.
    with pytest.raises(StreamNotFound):
        await minutes(store)
    await store.streams.append(STREAM, -2, [NewEvent("board_agent_started", {}), *map(reading, range(150))])
    await poll_until_idle(summaries)
    first, second = await minutes(store)
    assert (first.event_type, first.data["through_version"], second.data["through_version"]) == (
        SUMMARISED,
        60,
        120,
    )
    assert second.data["minute_epoch_us"] - first.data["minute_epoch_us"] == 60_000_000


async def test_a_summary_has_the_timestamp_of_its_last_reading(store: Store) -> None:
    late = [
        msgspec.structs.replace(each, occurred_at=each.data["measured_epoch_us"])
        for each in map(reading, range(61))
    ]
    await store.streams.append(STREAM, -2, [*late, *map(reading, range(61, 121))])
    await poll_until_idle(summaries_of(store))
    first, second = await minutes(store)
    assert first.clock_us == START_US + 59_000_000
    assert second.clock_us == second.epoch_us  # The second minute's readings have no `occurred_at`.
    assert await store.streams.read(MINUTES, since=START_US) == [first]


async def test_a_minute_with_a_gap_reports_how_many_readings_it_has(store: Store) -> None:
    late = reading(31, measurements_dropped={"$sum": 11})
    await store.streams.append(STREAM, -2, [*map(reading, range(20)), late, reading(60)])
    await poll_until_idle(summaries_of(store))
    (only,) = await minutes(store)
    assert only.data["measurements"] == {"$sum": 21}
    assert only.data["measurements_dropped"] == {"$sum": 11}


@pytest.mark.sampled
@pytest.mark.parametrize("restart_every", [7, 60, 95])
async def test_a_restarted_agent_summarises_each_minute_once_and_completely(
    store: Store, restart_every: int
) -> None:
    for second in range(0, 400, restart_every):
        await store.streams.append(STREAM, -2, [*map(reading, range(second, second + restart_every))])
        await poll_until_idle(summaries_of(store))
    found = await minutes(store)
    assert [event.data["measurements"]["$sum"] for event in found] == [60] * len(found)
    assert len({event.data["minute_epoch_us"] for event in found}) == len(found) >= 6


async def test_a_clock_that_goes_back_or_stands_still_loses_no_reading(store: Store) -> None:
    seconds = [*range(70), *range(70), *[5] * 1_300, 600]
    await store.streams.append(STREAM, -2, [reading(second) for second in seconds])
    await poll_until_idle(summaries_of(store))
    counts = [event.data["measurements"]["$sum"] for event in await minutes(store)]
    assert counts == [60, 10, 60, 10, 600, 600, 100]


class _LosingResponses:
    """Wraps a store's streams to simulate lost responses: each append is stored, and then raises Timeout."""

    def __init__(self, store: Store) -> None:
        self._streams = store.streams

    def __getattr__(self, name: str) -> Any:
        return getattr(self._streams, name)

    async def append(self, stream_id: str, expected_version: int, events: Sequence[NewEvent]) -> int:
        await self._streams.append(stream_id, expected_version, events)
        raise Timeout("no answer", outcome="unknown")


async def test_a_lost_response_causes_no_duplicate_summary(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.streams.append(STREAM, -2, [*map(reading, range(130))])
    reports: list[str] = []
    summaries = summaries_of(store, reports)
    with monkeypatch.context() as patched:
        patched.setattr(store, "streams", _LosingResponses(store))
        with pytest.raises(Asleep):
            await summaries.run()
    # The summariser does not report the failure, because the board monitor already logs store outages.
    assert reports == []
    await poll_until_idle(summaries)
    assert [event.data["through_version"] for event in await minutes(store)] == [59, 119]


async def test_an_error_is_logged_once_until_it_clears(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    class Failing(_LosingResponses):
        async def read_page(self, *_: Any) -> Any:
            raise InternalError("a bug")

    await store.streams.append(STREAM, -2, [*map(reading, range(130))])
    reports: list[str] = []
    summaries = summaries_of(store, reports)
    for times_logged in (1, 2):
        with monkeypatch.context() as patched:
            patched.setattr(store, "streams", Failing(store))
            for _ in range(2):
                with pytest.raises(Asleep):
                    await summaries.run()
        with pytest.raises(Asleep):
            await summaries.run()
        assert len(reports) == times_logged
    assert len(await minutes(store)) == 2


async def test_deleted_summaries_stay_deleted_and_new_ones_are_appended(store: Store) -> None:
    await store.streams.append(STREAM, -2, [*map(reading, range(130))])
    await poll_until_idle(summaries_of(store))
    await store.streams.delete(MINUTES)
    await store.streams.append(STREAM, -2, [*map(reading, range(130, 190))])
    await poll_until_idle(summaries_of(store))
    assert [event.data["through_version"] for event in await minutes(store)] == [180]


async def test_a_store_that_refuses_ends_the_summaries_with_one_line(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refusing(_LosingResponses):
        async def append(self, *_: Any) -> int:
            raise Forbidden("the token is for the streams board-n1")

    await store.streams.append(STREAM, -2, [*map(reading, range(130))])
    reports: list[str] = []
    summaries = summaries_of(store, reports)
    monkeypatch.setattr(store, "streams", Refusing(store))
    await summaries.run()
    assert len(reports) == 1


@pytest.mark.slow
async def test_states_are_saved_and_both_streams_fold_to_the_same_totals(store: Store) -> None:
    count = 2 * READINGS_PER_SNAPSHOT + 61
    for start in range(0, count, 1_000):
        await store.streams.append(STREAM, -2, [*map(reading, range(start, min(start + 1_000, count)))])
    before = await store.aggregate(STREAM)
    await poll_until_idle(summaries_of(store))
    saved = await store.snapshots.list(STREAM)
    assert [snapshot.version for snapshot in saved] == [3_599, 7_199]
    assert await store.aggregate(STREAM, at=count - 1) == before
    through = (await minutes(store))[-1].data["through_version"]
    raw, summary = await store.aggregate(STREAM, at=through), await store.aggregate(MINUTES)
    for name in ("measurements", "network_sent_bytes", "cpu_percent", "processes"):
        assert summary.state[name] == raw.state[name]


@pytest.mark.slow
async def test_scavenging_readings_early_does_not_affect_the_summaries(store: Store) -> None:
    summaries = summaries_of(store)
    await store.streams.append(STREAM, -2, [*map(reading, range(150))])
    await poll_until_idle(summaries)
    await store.streams.scavenge(STREAM, keep_versions=10, require_snapshot=False)
    for start in range(150, READINGS_PER_SNAPSHOT + 300, 750):
        await store.streams.append(STREAM, -2, [*map(reading, range(start, start + 750))])
        await poll_until_idle(summaries)
    await poll_until_idle(summaries_of(store))
    with pytest.raises(BeginningRemoved):
        await store.aggregate(STREAM)
    totals = (await store.aggregate(MINUTES)).state
    assert totals["measurements"] == totals["network_sent_bytes_last"] + 1  # the last reading's number


def test_summary_ids_are_deterministic_and_differ_for_other_readings() -> None:
    def ids(stream_id: str, first_version: int) -> list[str | None]:
        found, gathered = [], Minutes(stream_id)
        for second in range(130):
            data = msgspec.json.encode(reading(second).data)
            stored = Event(stream_id, first_version + second, 1, b"", MEASURED, START_US, data)
            if summary := gathered.add(stored):
                found.append(summary.event_id)
        return found

    assert ids(STREAM, 0) == ids(STREAM, 0)
    assert len({*ids(STREAM, 0), *ids(STREAM, 5), *ids("board-n2", 0)}) == 6
