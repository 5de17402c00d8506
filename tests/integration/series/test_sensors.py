"""Tests for the reads that charts use, such as a series for each stream, CSV output and the latest values."""

from __future__ import annotations

import base64
import csv
import io
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import quote

import cbor2
import pytest
import pytest_asyncio

from tests.support.fixtures.http_node import HttpNode, running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")

START_US = 1_700_000_000_000_000
MINUTE_US = 60_000_000
HOSTILE = '=Küche [1], "x"'


def at(minute: float) -> int:
    return START_US + int(minute * MINUTE_US)


async def record(node: HttpNode, stream: str, readings: dict[float, Any], event_type: str = "t") -> None:
    events = [{"event_type": event_type, "data": data, "occurred_at": at(m)} for m, data in readings.items()]
    assert (await node.append(quote(stream, safe=""), *events)).status == 201


async def get(node: HttpNode, path: str) -> Any:
    reply = await node.call("GET", f"/v1/{path}")
    assert reply.status == 200, reply
    return reply.json


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["in memory", "in SQLite"])
async def node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[HttpNode]:
    folder, settings = tmp_path_factory.mktemp("sensors"), {"storage.commit_interval_ms": 3_600_000}
    async with running_node(folder, settings) as first:
        await record(
            first, "air-1", {m: {"c": m, "unit": "°C", "ts": at(m) // 10**6} for m in range(0, 100, 5)}
        )
        await record(first, "air-1", {m: {"c": -1} for m in range(-200, -100, 5)})  # a late batch
        await record(
            first, "air-2", {50: {"c": 0.1}, 51: {"c": 0.1}, 52: {"c": 0.1}, 200: {"c": "unavailable"}}
        )
        await record(first, "air-3", {1: {"id": "A-17"}, 2: {"id": "A-18"}})
        await record(first, "air-gone", {1: {"c": 1}})
        await record(first, "door", {m: {"open": m % 2 == 1} for m in range(5)})
        await record(
            first, "pump", {-(10**6): {"s": "OFF"}, 10: {"s": "ON"}, 11: {"s": "OFF"}, 12: {"s": "x" * 33}}
        )
        await record(first, "huge", {1: {"c": 1.7e308}, 2: {"c": 1.6e308}})
        await record(first, HOSTILE, {1: {"s": "@SUM(A1)"}})
        assert (await first.call("DELETE", "/v1/streams/air-gone")).status == 204
        if request.param == "in memory":
            yield first
            return
    async with running_node(folder, settings) as second:
        yield second


@pytest.mark.slow
async def test_a_pattern_gives_each_stream_its_own_series_with_the_same_intervals(node: HttpNode) -> None:
    found = await get(node, f"series?stream_pattern=air-*&field=c&points=2&from={at(0)}")
    points = {
        each["stream_id"]: [(p["epoch_us"], p["mean"], p["count"]) for p in each["points"]]
        for each in found["series"]
    }
    assert points == {"air-1": [(at(0), 22.5, 10), (at(47.5), 72.5, 10)], "air-2": [(at(47.5), 0.1, 3)]}
    assert (found["interval_us"], found["sampled"], found["next"]) == (at(47.5) - at(0), False, None)


async def test_a_pattern_without_a_range_covers_all_values(node: HttpNode) -> None:
    found = await get(node, "series?stream_pattern=air-?&field=c&points=1")
    points = [(p["epoch_us"], p["count"]) for each in found["series"] for p in each["points"]]
    assert points == [(at(-200), 40), (at(-200), 3)]
    assert (await get(node, "series?stream_pattern=none*&field=c"))["series"] == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("path", "items", "wanted"),
    [
        ("series?stream_pattern=*&field=c", "series", ["air-1", "air-2", "huge"]),
        ("latest?with_values=true", "streams", ["air-1", "air-2", "door", "huge", "pump"]),
        ("latest?exclude_prefix=air", "streams", [HOSTILE, "door", "huge", "pump"]),
    ],
)
@pytest.mark.parametrize(("limit", "searched"), [(1, 1_000), (2, 1_000), (9, 1), (2, 3)])
async def test_following_the_links_finds_each_stream_once(
    node: HttpNode,
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    items: str,
    wanted: list[str],
    limit: int,
    searched: int,
) -> None:
    for route in ("series", "latest"):
        monkeypatch.setattr(f"shoal.http.routes.store.{route}.SEARCHED_STREAMS", searched)
    found, link = [], f"</v1/{path}&limit={limit}>"
    while link:
        reply = await node.call("GET", link[1:].partition(">")[0])
        assert len(reply.json[items]) <= limit
        found += [each["stream_id"] for each in reply.json[items]]
        link = reply.headers.get("Link", "")
        assert bool(link) == (reply.json["next"] is not None)
    assert found == wanted


@pytest.mark.parametrize("span", ["", f"&from={at(-200)}", f"&from={at(-200)}&until={at(200)}"])
async def test_a_pattern_explains_a_field_that_no_stream_has(node: HttpNode, span: str) -> None:
    found = await get(node, f"series?stream_pattern=air-*&field=celsius{span}")
    assert (found["series"], found["events_without_value"], found["numeric_fields"]) == ([], 46, ["c"])
    assert "events_without_value" not in await get(node, f"series?stream_pattern=air-*&field=c{span}")


async def test_a_brief_state_shows_in_a_long_interval(node: HttpNode) -> None:
    (pump,) = (await get(node, f"series?stream=pump&field=s&states=true&points=1&from={at(0)}"))["points"]
    assert (pump["min"], pump["max"], pump["last"], pump["count"]) == ("OFF", "ON", "OFF", 2)
    assert ("mean" in pump, pump["last_epoch_us"]) == (False, at(11))
    (door,) = (await get(node, "series?stream=door&field=open&states=true&points=1"))["points"]
    assert (door["min"], door["max"], door["last"]) == ("false", "true", "false")


@pytest.mark.parametrize(
    ("query", "minute", "previous"),
    [
        ("stream=air-1&field=c", 10, (at(5), 5)),
        ("stream=air-1&field=c", 0, (at(-105), -1)),
        ("stream=air-1&field=c", -200, None),
        ("stream=air-2&field=c", 300, (at(52), 0.1)),
        ("stream=pump&field=s&states=true", 0, (at(-(10**6)), "OFF")),
    ],
)
async def test_the_value_before_the_range_is_the_last_by_time(
    node: HttpNode, query: str, minute: int, previous: tuple[int, Any] | None
) -> None:
    found = (await get(node, f"series?{query}&previous=true&from={at(minute)}")).get("previous")
    assert (found and (found["epoch_us"], found["value"])) == previous


async def test_a_pattern_includes_a_stream_whose_only_values_precede_the_range(node: HttpNode) -> None:
    found = await get(node, f"series?stream_pattern=air*&field=c&previous=true&from={at(90)}&until={at(99)}")
    assert [(len(each["points"]), each["previous"]["value"]) for each in found["series"]] == [
        (2, 85),
        (0, 0.1),
    ]


async def test_a_sum_that_overflows_gives_no_mean(node: HttpNode) -> None:
    (point,) = (await get(node, "series?stream=huge&field=c&points=1"))["points"]
    assert (point["max"], "mean" in point) == (1.7e308, False)


@pytest.mark.parametrize(("query", "accept"), [("&format=csv", "*/*"), ("", "text/csv; charset=utf-8")])
async def test_csv_has_a_row_for_each_interval(node: HttpNode, query: str, accept: str) -> None:
    path = f"/v1/series?stream=air-1&field=c&points=1&until={at(0)}&from={at(-105)}{query}"
    reply = await node.call("GET", path, headers={"Accept": accept})
    assert reply.headers["Content-Type"] == "text/csv; charset=utf-8"
    assert reply.body.decode().splitlines() == [
        "stream_id,time,min,max,mean,last,count,sampled",
        "air-1,2023-11-14T20:28:20.000000Z,-1.0,0.0,-0.5,0.0,2,false",
    ]


async def test_csv_of_several_streams_is_sorted_by_time(node: HttpNode) -> None:
    reply = await node.call(
        "GET", f"/v1/series?stream_pattern=air-*&field=c&format=csv&points=9&from={at(0)}"
    )
    rows = [(row["time"], row["stream_id"]) for row in csv.DictReader(io.StringIO(reply.body.decode()))]
    assert rows == sorted(rows)
    assert [name for _, name in rows][4:7] == ["air-1", "air-2", "air-1"]


async def test_no_name_or_state_becomes_a_formula(node: HttpNode) -> None:
    reply = await node.call("GET", "/v1/series?stream_pattern=%3D*[1]*&field=s&states=true&format=csv")
    (row,) = csv.DictReader(io.StringIO(reply.body.decode()))
    assert (row["stream_id"], row["last"], row["mean"]) == (f"'{HOSTILE}", "'@SUM(A1)", "")


async def test_csv_is_refused_rather_than_cut_off(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.http.routes.store.series.RESPONSE_POINTS", 200)
    path = "/v1/series?stream_pattern=air-*&field=c&format=csv"
    assert (await node.call("GET", path)).json["pointer"] == "stream_pattern"
    assert "after=air-1" in (await node.call("GET", f"{path}&limit=5")).headers["Link"]


async def test_a_late_batch_does_not_hide_the_latest_value(node: HttpNode) -> None:
    (stream,) = (await get(node, "latest?stream=air-1"))["streams"]
    assert (stream["version"], stream["epoch_us"], stream["first_epoch_us"]) == (39, at(95), at(0))
    field = {"field": "c", "type": "t", "kind": "number", "value": 95, "epoch_us": at(95)}
    shown = {"label": "C", "unit": None, "rank": 500, "diagnostic": False, "counter": False}
    shown |= {"silent_after_us": 17.5 * MINUTE_US, "silent_at_us": at(95) + 17.5 * MINUTE_US}
    assert stream["fields"] == [field | shown | {"interval_us": 5 * MINUTE_US, "regular": True}]


async def test_a_number_outlasts_a_text_and_a_contact_reports_on_change(node: HttpNode) -> None:
    streams = {each["stream_id"]: each["fields"] for each in (await get(node, "latest"))["streams"]}
    assert [(each["value"], each["epoch_us"]) for each in streams["air-2"]] == [(0.1, at(52))]
    assert [(each["kind"], each["value"], each["regular"]) for each in streams["door"]] == [
        ("boolean", False, False)
    ]


@pytest.mark.parametrize(
    ("query", "wanted"),
    [
        ("search=K%C3%9CCHE%20[", [HOSTILE]),
        ("search=*", []),
        ("search=R-&after=air-1", ["air-2", "air-3"]),
        ("prefix=air&stream_pattern=*2", ["air-2"]),
        ("stream=air", []),
        ("stream=air-gone", []),
    ],
)
async def test_streams_are_selected_by_their_ids(node: HttpNode, query: str, wanted: list[str]) -> None:
    assert [each["stream_id"] for each in (await get(node, f"latest?{query}"))["streams"]] == wanted


async def test_fields_come_from_cbor_and_large_events_but_not_from_binary_ones(node: HttpNode) -> None:
    store = await node.fresh()
    for stream, data, media in (
        ("cbor", cbor2.dumps({"a/b": 1}), "application/cbor"),
        ("image", b"\xff", "image/png"),
    ):
        event = {
            "event_type": "t",
            "data_base64": base64.b64encode(data).decode(),
            "data_content_type": media,
        }
        assert (await store.append(stream, event)).status == 201
    await record(store, "large", {1: {"a": 1, "text": "x" * 70_000}})
    found = [[field["field"] for field in each["fields"]] for each in (await get(store, "latest"))["streams"]]
    assert found == [["/a~1b"], [], ["a"]]
