"""Tests that scans give the same results as a naive implementation, for events in memory and in SQLite."""

from __future__ import annotations

import asyncio
import tempfile
from collections import defaultdict
from decimal import Decimal
from fnmatch import fnmatchcase
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import cbor2
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from shoal.model.series.series import Fields, SeriesQuery, field_path
from shoal.model.time.corrections import Correction
from shoal.sensors.latest.reading import latest_values
from shoal.store.common.pages import following
from shoal.store.common.ports import Relation, Scope, StreamSearch
from shoal.types import CBOR, Event, NewEvent, timestamp
from tests.support.disk.power_cut import scratch_root
from tests.support.fixtures.nodes import commit, opened, small
from tests.support.series_oracle import number_at

NUMBERS = [0, -3, 7, 0.1 + 0.2, -1e300, 2**70, Decimal("1.25"), {"$sum": 4}, {"$sum": -0.5}]
WRITTEN = [True, False, "5", " -21.5\n", "1e3", {"$sum": "1"}, {"$sum": True}]
TEXTS = ["", "é 😀\n", "x" * 32, "x" * 33, "é" * 32, "a\0b", "\\u0000"]
OTHERS = [
    *TEXTS,
    None,
    "n/a",
    "21,5",
    [1],
    {},
    10**400,
    -(10**400),
    {"$sum": "x"},
    {"$sum": 1, "x": 2},
    '{"$sum":1}',
]
STREAMS = ["a1", "a2", "b"]
SCOPES = [Scope(), Scope(), Scope(("a*",)), Scope(("a1", "?"))]
keys = st.sampled_from(["0", "", "$sum", "~1"]) | st.text("a.\"'\\/~[]$ é😀\n", max_size=4)


def new_event(random: Random, key: str) -> NewEvent:
    values = {name: random.choice(NUMBERS * 2 + WRITTEN + OTHERS) for name in ("value", "low", "high")}
    data: Any = [values] if key == "0" and random.random() < 0.5 else {key: values}
    data, media = random.choice(
        [(data, None), (data, None), (cbor2.dumps(data), CBOR), (b"\xff", "image/png")]
    )
    metadata = {random.choice(["correlation_id", "other"]): random.choice(["[1]", "[1]", [1], "[1]0"])}
    return NewEvent(
        random.choice("ttu"),
        data,
        random.choice([None, metadata, metadata | {"makes it CBOR": b"[1]"}]),
        data_content_type=media,
        occurred_at=random.choice([None, *range(-3, 9)]),
    )


async def write_history(node: Any, random: Random, key: str) -> None:
    """Makes random appends, deletes, scavenges and time corrections. The last ones may not be in SQLite yet."""
    store = node.store("main")
    for step in range(10):
        stream = random.choice(STREAMS)
        await store.streams.append(stream, -2, [new_event(random, key) for _ in range(8)])
        if random.random() < 0.3:
            await commit(node)
        match random.randrange(10):
            case 0:
                await store.streams.delete(stream)
            case 1:
                await store.streams.scavenge(stream, keep_versions=3, require_snapshot=False)
            case 2:
                await store.corrections.add(Correction(str(step), 2, store.head, 1_000))


def number(event: Event, key: str, name: str) -> float | None:
    if isinstance(event.data, bytes):
        return None
    value = event.data[0 if isinstance(event.data, list) else key][name]
    return None if value in OTHERS else float(value["$sum"] if isinstance(value, dict) else value)


def naive_series(events: list[Event], key: str, query: SeriesQuery) -> list[tuple[Any, ...]]:
    events = [
        e
        for e in events
        if query.event_type in {None, e.event_type} and query.stream_id in {None, e.stream_id}
    ]
    times = [event.clock_us for event in events] or [0]
    since = min(times) if query.since_us is None else query.since_us
    until = max(times) if query.until_us is None else query.until_us
    length = max(1, (until - since + query.points - 1) // query.points)
    starts = [since + index * length for index in range(query.points)]
    groups = defaultdict(list)
    for event in sorted(events, key=lambda each: each.clock_us):
        found = [number(event, key, name) for name in ("value", "low", "high")]
        if found[0] is not None and since <= event.clock_us <= until:
            start = max(each for each in starts if each <= event.clock_us)
            groups[start].append([found[0] if each is None else each for each in found])
    return [
        (start, min(row[1] for row in rows), max(row[2] for row in rows), rows[-1][0], len(rows))
        for start, rows in groups.items()
    ]


async def compare_series(store: Any, random: Random, key: str, scope: Scope, events: list[Event]) -> None:
    pointer = "/" + key.replace("~", "~0").replace("/", "~1")
    fields = Fields(*(field_path(f"{pointer}/{name}", "field") for name in ("value", "low", "high")))
    names = random.choice([("t", None), ("t", None), (None, "a1"), ("u", "b"), ("unknown", "unknown")])
    times = random.choice([None, -2, 0, 5]), random.choice([None, 4, 8])
    query = SeriesQuery(*names, fields, *times, random.randint(1, 5))
    found = await store.scans.series(query, scope)
    points = [(at, p.minimum, p.maximum, p.last.number, p.events) for at, p in found.points.items()]
    assert (points, found.sampled) == (naive_series(events, key, query), False)


async def compare_states(store: Any, key: str, scope: Scope, events: list[Event]) -> None:
    path = field_path("/" + key.replace("~", "~0").replace("/", "~1") + "/value", "field")
    states = []
    for event in sorted(events, key=lambda each: each.clock_us):
        if event.event_type == "t" and not isinstance(event.data, bytes):
            value = event.data[0 if isinstance(event.data, list) else key]["value"]
            value = value["$sum"] if isinstance(value, dict) and set(value) == {"$sum"} else value
            value = str(value).lower() if isinstance(value, bool) else value
            if isinstance(value, str) and 0 < len(value) <= 32 and "\0" not in value:
                states.append((event.clock_us, value))
    texts = [text for _, text in states]
    query = SeriesQuery("t", None, Fields(path, states=True), None, None, 1)
    found = (await store.scans.series(query, scope)).points.values()
    wanted = [(min(texts), max(texts), texts[-1], len(texts))] if texts else []
    assert [(p.minimum, p.maximum, p.last.number, p.events) for p in found] == wanted
    before = (await store.scans.preceding(query._replace(since_us=5), scope)).points.values()
    assert [(p.last.clock_us, p.last.number) for p in before] == [each for each in states if each[0] < 5][-1:]


async def compare_latest(store: Any, scope: Scope, events: list[Event]) -> None:
    names = await store.scans.stream_ids(StreamSearch(), scope, 10)
    assert names == sorted({event.stream_id for event in events})
    for found in await latest_values(store, names, scope):
        own = [event for event in events if event.stream_id == found.stream_id]
        assert (found.version, found.epoch_us) == (own[-1].version, max(event.clock_us for event in own))


async def compare_related(store: Any, random: Random, scope: Scope, events: list[Event]) -> None:
    direction, limit = random.choice(["forward", "backward"]), random.choice([1, 3, 100])
    found, after = [], None
    while True:
        page = await store.scans.related(Relation("correlation_id", "[1]"), scope, after, limit, direction)
        assert len(page.events) <= limit
        found += page.events
        if (after := following(page, direction)) is None:
            break
    wanted = [event for event in events if (event.metadata or {}).get("correlation_id") == "[1]"]
    assert found == (wanted if direction == "forward" else wanted[::-1])


@pytest.mark.slow
@settings(max_examples=settings().max_examples // 4)
@given(random=st.randoms(use_true_random=True), key=keys)
@example(random=Random(1), key="0")
@example(random=Random(2), key='a."\\/~1😀')
def test_scans_agree_with_reading_every_event(random: Random, key: str) -> None:
    async def compare(folder: Path) -> None:
        async with opened(small(folder)) as node:
            await write_history(node, random, key)
            store = node.store("main")
            everything = await store.streams.read_all(count=1_000)
            for scope in SCOPES:
                patterns = scope.patterns or ("*",)
                events = [e for e in everything if any(fnmatchcase(e.stream_id, each) for each in patterns)]
                await compare_series(store, random, key, scope, events)
                await compare_states(store, key, scope, events)
                await compare_latest(store, scope, events)
                await compare_related(store, random, scope, events)

    with tempfile.TemporaryDirectory(dir=scratch_root()) as folder:
        asyncio.run(compare(Path(folder)))


async def test_sqlite_reads_the_same_numbers_as_python(tmp_path: Path) -> None:
    words = ["".join(each) for size in range(5) for each in product("1.e- ", repeat=size)]
    words += [
        "+1E+2",
        "+-1",
        "1e1.1",
        "1e1e1",
        "1.1.1",
        "1e-1-1",
        "1\0",
        "1\0x",
        "\t1\r",
        "\v1",
        "\u0661",
        "1_0",
    ]
    words += ["NaN", "inf", "1e999", "0x1", "true", "1" + " " * 63, "1" + " " * 64]
    values = [*words, *WRITTEN, *OTHERS, {"$sum": None}, {"$sum": {"$sum": 1}}, {"$sum": " 2 "}]
    documents = [{"a.b": value} for value in values] + [
        {"a": {"b": each}, "a.b": 1} for each in (None, 2, "x")
    ]
    path = field_path("a.b", "field")
    expected = {at: n for at, data in enumerate(documents) if (n := number_at(data, path)) is not None}
    query = SeriesQuery("t", None, Fields(path), 0, len(documents), len(documents))
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        events = [NewEvent("t", data, occurred_at=timestamp(at)) for at, data in enumerate(documents)]
        await store.streams.append("s", -2, events)
        await commit(node)
        found = await store.scans.series(query, Scope())
    assert {at: point.last.number for at, point in found.points.items()} == expected
