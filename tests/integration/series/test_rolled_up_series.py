"""A series is the same whether its values come from events, from cached summaries or from roll-ups."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from shoal.model.machine.commands import RollUpAndCut, RollUpRow, retention_command
from shoal.model.series.calendar import parse_every
from shoal.model.series.roll_ups import RollUp
from shoal.model.series.roll_ups_merge import merge
from shoal.model.series.runs import RunMark
from shoal.model.series.series import Fields, SeriesQuery
from shoal.storage.series import series_chunks, series_roll_ups, summaries, summaries_db, summary_steps
from shoal.store.common.ports import Bounds, Scope
from shoal.store.reads.stream_reads import live_head
from shoal.store.series.scans import scan_view
from shoal.types import ANY_VERSION, EventFilter, NewEvent, RetentionPolicy
from tests.support.counters import added
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import commit, opened, small
from tests.support.roll_up_rows import HOUR_MS, HOUR_US, stored, submit

START_US = 20_000 * 24 * HOUR_US
MINUTE_US = HOUR_US // 60
HOURS = SeriesQuery(None, "a", Fields(("v",)), None, None, 1, every=parse_every("1h"))


@pytest.fixture(params=["direct", "summarised"])
async def node(request, tmp_path, monkeypatch):
    if request.param == "summarised":
        monkeypatch.setattr(series_chunks, "DIRECT_EVENTS", 0)
        monkeypatch.setattr(series_chunks, "CHUNK_EVENTS", 20)
        monkeypatch.setattr(summaries_db, "BLOCK_VALUES", 3)
        monkeypatch.setattr(summary_steps, "STORED_EVENTS", 10)
        monkeypatch.setattr(summaries, "REQUEST_STEPS", 100)
    async with opened(small(tmp_path)) as node:
        yield node


async def append(store: Any, readings: list[tuple[int, float]], stream: str = "a") -> None:
    """Append readings, each given as its minute and value."""
    events = [
        NewEvent(
            "tu"[minute % 7 == 0],
            {"v": value, "low": value - 1, "high": value + 2, "on": value % 3 == 0},
            occurred_at=START_US + minute * MINUTE_US,
        )
        for minute, value in readings
    ]
    await store.streams.append(stream, ANY_VERSION, events)


async def roll_up(store: Any, count: int, stream: str = "a", roll_up_ms: int = HOUR_MS) -> None:
    """Replace the first `count` events of a stream by roll-ups."""
    await submit(
        store, retention_command(store.name, RetentionPolicy("all", "*", max_count=10**9), roll_up_ms)
    )
    context = store._context
    first, removals = (await live_head(context, stream)).visible_from, context.memory.state.roll_up_removals
    bounds = Bounds(0, 0, "forward", count, 2**20)
    events = await context.read_applied(context.queries.stream_rows, stream, first, first + count - 1, bounds)
    known = [
        RollUp(r.start_us, r.interval_us, r.end_us, r.data) for r in (await stored(store)).get(stream, ())
    ]
    rows = [RollUpRow(*row) for row in merge(known, events, roll_up_ms * 1_000).rows]
    found = await context.read_applied(context.queries.removable, stream, first, first + count - 1)
    await submit(
        store,
        RollUpAndCut(store.name, stream, first + count, found.removed, first, removals, roll_up_ms, rows),
    )


def meter(random: Random, count: int) -> list[tuple[int, float]]:
    """Return readings with outages, resets, dips and false zeros."""
    readings, minute, value = [], 0, 1_000
    for _ in range(count):
        value = random.choice([0, value - 1, *[value + random.randint(0, 50)] * 12])
        readings.append((minute, 0 if random.random() < 0.15 else value))
        minute += random.choice([5, 10, 15, 15, 30, 200])
    return readings


def between(query: SeriesQuery, since: int, until: int) -> SeriesQuery:
    return query._replace(since_us=START_US + since * MINUTE_US, until_us=START_US + until * MINUTE_US)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
async def test_an_increase_follows_the_times_of_readings_that_arrive_out_of_order(node, seed):
    random, store = Random(seed), node.store("main")
    readings = meter(random, 120)
    arrived = sorted(readings, key=lambda each: each[0] + random.choice([0] * 9 + [900]))
    await append(store, arrived[:110])
    await commit(node)
    await append(store, arrived[110:])
    amounts = added([RunMark(minute * MINUTE_US, value) for minute, value in readings])
    for since in (0, 600, 613, 2_000):
        expected = {START_US + at // 180 * 3 * HOUR_US: 0.0 for at, _ in readings if since <= at <= 3_000}
        for index, (minute, _) in enumerate(readings):
            closes = minute % 180 == 0 and index > 0 and readings[index - 1][0] >= minute - 180
            start_us = START_US + (minute // 180 - closes) * 3 * HOUR_US
            if since <= minute <= 3_000 and start_us in expected:
                expected[start_us] += amounts[index]
        query = between(HOURS._replace(every=parse_every("3h"), increase=True), since, 3_000)
        assert (await store.scans.series(query, Scope())).increases == expected


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "step_rows"), [(0, 512), (1, 1)])
async def test_aligned_series_stay_the_same_through_removals(node, monkeypatch, seed, step_rows):
    monkeypatch.setattr(series_roll_ups, "STEP_ROWS", step_rows)
    random, store = Random(seed), node.store("main")
    for stream in "ab":
        await append(store, meter(random, 80), stream)
    await commit(node)
    queries = [
        (query._replace(event_type=kind, stream_id=stream), scope)
        for kind, stream, scope in [(None, "a", Scope()), ("t", None, Scope()), ("u", None, Scope(("b",)))]
        for query in (
            HOURS._replace(increase=True),
            HOURS._replace(every=parse_every("1w")),
            between(HOURS._replace(every=None, points=2, increase=True), 0, 2_880),
            between(HOURS._replace(every=None, points=5, increase=True), 600, 1_200),
            between(HOURS._replace(fields=Fields(("v",), ("low",), ("high",))), 120, 1_800),
            between(HOURS._replace(fields=Fields(("on",), states=True)), 60, 900),
        )
    ]

    async def everything():
        found = [await store.scans.series(*each) for each in queries]
        before = [(await store.scans.preceding(*each)).points.values() for each in queries]
        return [(s.points, s.increases, s.roll_up_us) for s in found], [[p.last for p in b] for b in before]

    expected = await everything()
    for count, roll_up_ms in ((13, HOUR_MS), (18, HOUR_MS), (9, HOUR_MS // 4), (39, HOUR_MS)):
        for stream in "ab":
            await roll_up(store, count, stream, roll_up_ms)
        assert await everything() == expected
        if random.random() < 0.5:
            await commit(node)


@pytest.mark.sampled
@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_long_history_is_read_in_steps(node, monkeypatch, is_committed):
    monkeypatch.setattr(series_roll_ups, "STEP_ROWS", 2)
    store, query = node.store("main"), HOURS._replace(every=None, points=2, increase=True)
    await append(store, [(day * 1_440, 100 + day) for day in range(11)])
    expected = await store.scans.series(query, Scope())
    await roll_up(store, 10)
    if is_committed:
        await commit(node)
    view = scan_view(store._context, Scope(), EventFilter(), "a")
    first = await store._context.reader.run(store._context.queries.series, view, query)
    assert (first.points[START_US].events, first.rest_us) == (2, START_US + 48 * HOUR_US)
    assert await store.scans.series(query, Scope()) == expected


async def test_a_range_keeps_the_reading_at_its_very_end(node):
    store = node.store("main")
    await append(store, [(0, 100), (30, 101), (60, 103), (90, 107), (500, 200)])
    await roll_up(store, 4)
    found = await store.scans.series(between(HOURS._replace(every=None, increase=True), 0, 60), Scope())
    assert ([each.events for each in found.points.values()], found.increases) == ([3], {START_US: 3})
    assert found.roll_up_us is None


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("every", "since", "until", "counts"),
    [("15m", 0, 600, [2, 2, 1]), ("90m", 0, 600, [4, 1]), ("1h", 20, 600, [2, 1]), ("1m", 40, 50, [])],
)
async def test_intervals_that_roll_ups_do_not_fit_say_so(node, every, since, until, counts):
    store = node.store("main")
    await append(store, [(0, 100), (30, 101), (60, 103), (100, 107), (500, 200)])
    await roll_up(store, 4)
    found = await store.scans.series(between(HOURS._replace(every=parse_every(every)), since, until), Scope())
    assert (found.rolled_up_until_us, found.roll_up_us) == (START_US + 2 * HOUR_US, HOUR_US)
    assert sorted(each.events for each in found.points.values()) == sorted(counts)


async def test_responses_name_roll_ups_only_if_they_do_not_fit(tmp_path):
    async with opened(small(tmp_path)) as node:
        await append(node.store("main"), [(0, 100), (30, 101), (70, 103)])
        await roll_up(node.store("main"), 2)
    async with running_node(tmp_path) as http:
        for selection in ("stream=a", "stream_pattern=a*", "type=t"):
            path = f"/v1/series?{selection}&field=v"
            assert "roll_up_us" not in (await http.call("GET", f"{path}&every=1h")).json
            one_hour = f"points=1&from={START_US}&until={START_US + HOUR_US - 1}"
            assert "roll_up_us" not in (await http.call("GET", f"{path}&{one_hour}")).json
            found = (await http.call("GET", f"{path}&every=5m")).json
            assert (found["rolled_up_until"], found["roll_up_us"]) == ("2024-10-04T01:00:00.000000Z", HOUR_US)
        table = (await http.call("GET", "/v1/series?stream=a&field=v&every=5m&format=csv")).body.decode()
        assert [line.split(",")[-1] for line in table.splitlines()] == ["roll_up_us", str(HOUR_US), ""]
        path = f"/v1/series?stream=a&field=v&previous=true&from={START_US + 10 * MINUTE_US}"
        assert (await http.call("GET", path)).json["previous"]["value"] == 100


async def test_a_late_reading_amid_rolled_up_ones_is_no_reset(node):
    store = node.store("main")
    await append(store, [(0, 10), (50, 100), (70, 110), (20, 30)])
    await roll_up(store, 2)
    found = await store.scans.series(HOURS._replace(increase=True), Scope())
    assert ([*found.increases.values()], found.points[START_US].events) == ([90, 10], 3)


async def test_events_that_are_removed_after_the_view_was_taken_count_once(node):
    store = node.store("main")
    context = store._context
    await append(store, [(0, 1), (1, 2), (2, 3)])
    view = scan_view(context, Scope(), EventFilter(), "a")
    await roll_up(store, 2)
    await commit(node)
    assert len(view.tail) == 3
    assert (await context.reader.run(context.queries.series, view, HOURS)).points[START_US].events == 3


async def test_roll_ups_are_hidden_from_other_tokens_and_go_with_their_stream(node):
    store = node.store("main")
    await append(store, [(0, 1), (1, 2), (2, 3)])
    await roll_up(store, 2)
    assert not (await store.scans.series(HOURS, Scope(("b*",)))).points
    await store.streams.delete("a")
    assert not (await store.scans.series(HOURS, Scope())).points


@pytest.mark.sampled
@pytest.mark.parametrize("late_roll_up_ms", [None, HOUR_MS // 4, 2 * HOUR_MS])
async def test_a_late_reading_between_rolled_up_hours_counts_in_the_increase_of_their_day(
    node, late_roll_up_ms
):
    store, days = node.store("main"), HOURS._replace(every=parse_every("1d"), increase=True)
    await append(store, [(0, 100), (970, 30)])
    await append(store, [(730, 150), (2_000, 40)])
    await roll_up(store, 2)
    if late_roll_up_ms:
        await roll_up(store, 1, roll_up_ms=late_roll_up_ms)
    await commit(node)
    assert [*(await store.scans.series(days, Scope())).increases.values()] == [50 + 30, 10]


@pytest.mark.slow
@pytest.mark.parametrize("step_rows", [1, 512])
async def test_a_wrong_field_gets_suggestions_also_where_only_roll_ups_remain(
    tmp_path, monkeypatch, step_rows
):
    monkeypatch.setattr(series_roll_ups, "STEP_ROWS", step_rows)
    async with opened(small(tmp_path)) as node:
        await append(store := node.store("main"), [(1, 1), (1_441, 2), (2_881, 3), (9_001, 4)])
        await roll_up(store, 3)
        await store.streams.append("a", ANY_VERSION, [NewEvent("t", {"new": 1}, occurred_at=START_US)])
        assert (
            await store.series("a", "new", since=START_US, until=START_US + 72 * HOUR_US)
        ).numeric_fields == ()
    async with running_node(tmp_path) as http:
        for selection in ("stream=a", "stream_pattern=a*", "type=t"):
            path = f"/v1/series?{selection}&from={START_US + 1}&until={START_US + 100 * HOUR_US}&field=V"
            assert sorted((await http.call("GET", path)).json["numeric_fields"]) == ["high", "low", "on", "v"]
        between_readings = f"from={START_US + 5 * HOUR_US}&until={START_US + 6 * HOUR_US}"
        assert (
            "numeric_fields"
            not in (await http.call("GET", f"/v1/series?stream=a&field=v&{between_readings}")).json
        )
