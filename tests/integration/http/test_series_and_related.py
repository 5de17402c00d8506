"""`GET /v1/series` and `GET /v1/related` as a client sees them."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.fixtures.http_node import HttpNode, running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")

NOON_US = 1_797_076_800_000_000


def reading(second: int, value: float, **metadata: str) -> dict[str, object]:
    data = {"disks": {"/data": value}, "range": [value - 1, {"$sum": value + 1}]}
    return {
        "event_type": "t",
        "data": data,
        "metadata": metadata,
        "occurred_at": f"2026-12-12T12:00:{second:02}Z",
    }


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HttpNode]:
    """A node with two events committed to SQLite, and a third event that is not committed there yet."""
    folder = tmp_path_factory.mktemp("scans")
    async with running_node(folder) as first:
        await first.append("a", reading(1, 5, correlation_id="x"), reading(2, 3.5, causation_id="x"))
    async with running_node(folder) as second:
        await second.append("b", reading(45, 7, correlation_id="x"))
        yield second


async def test_a_series_has_the_intervals_with_values(node: HttpNode) -> None:
    minute = f"from=2026-12-12T13:00:00+01:00&until={NOON_US + 60_000_000}"
    reply = await node.call("GET", f"/v1/series?type=t&field=/disks/~1data&points=6&{minute}")
    first = {"time": "2026-12-12T12:00:00.000000Z", "epoch_us": NOON_US}
    fifth = {"time": "2026-12-12T12:00:40.000000Z", "epoch_us": NOON_US + 40_000_000}
    assert reply.json == {
        "points": [
            first
            | {
                "min": 3.5,
                "max": 5,
                "last": 3.5,
                "count": 2,
                "mean": 4.25,
                "last_epoch_us": NOON_US + 2_000_000,
            },
            fifth
            | {"min": 7, "max": 7, "last": 7, "count": 1, "mean": 7, "last_epoch_us": NOON_US + 45_000_000},
        ],
        "interval_us": 10_000_000,
        "sampled": False,
    }


@pytest.mark.parametrize(("selection", "events"), [("stream=a", 2), ("stream=b", 1), ("type=t", 3)])
async def test_a_wrong_field_is_distinguished_from_a_range_without_events(
    node: HttpNode, selection: str, events: int
) -> None:
    found = (await node.call("GET", f"/v1/series?{selection}&field=celsius")).json
    assert (found["points"], found["events_without_value"]) == ([], events)
    assert found["numeric_fields"] == ["/disks/~1data", "range.0", "range.1"]
    found = (await node.call("GET", f"/v1/series?{selection}&field=celsius&until={NOON_US}")).json
    assert set(found) == {"points", "interval_us", "sampled"}


async def test_summaries_give_their_own_minimum_and_maximum(node: HttpNode) -> None:
    path = "/v1/series?stream=a&field=disks./data&min_field=range.0&max_field=range.1&points=1"
    (point,) = (await node.call("GET", path)).json["points"]
    assert (point["min"], point["max"], point["last"]) == (2.5, 6, 3.5)


@pytest.mark.parametrize(("asked", "points"), [("", 200), ("&points=9999", 500)])
async def test_points_have_a_default_and_a_limit(node: HttpNode, asked: str, points: int) -> None:
    reply = await node.call("GET", f"/v1/series?type=t&field=range.0{asked}")
    assert reply.json["interval_us"] == 44_000_000 // points


async def test_a_series_may_span_all_times(node: HttpNode) -> None:
    path = "/v1/series?type=t&field=range.0&points=1&from=0001-01-01T00:00:00Z&until=9999-12-31T23:59:59Z"
    (point,) = (await node.call("GET", path)).json["points"]
    assert (point["time"], point["count"]) == ("0001-01-01T00:00:00.000000Z", 3)


@pytest.mark.parametrize(
    ("query", "positions", "following"),
    [
        ("correlation_id=x", [1, 3], 3),
        ("causation_id=x", [2], 3),
        ("correlation_id=x&limit=1", [1], 1),
        ("correlation_id=x&after=3", [], 3),
        ("correlation_id=x&direction=backward", [3, 1], 1),
        ("correlation_id=x&direction=backward&after=0", [], 1),
    ],
)
async def test_related_events_come_in_pages(
    node: HttpNode, query: str, positions: list[int], following: int
) -> None:
    events = (await node.call("GET", "/v1/events")).json["events"]
    reply = await node.call("GET", f"/v1/related?{query}")
    assert reply.json == {"events": [events[at - 1] for at in positions], "head": 3, "next": following}


@pytest.mark.parametrize(
    ("path", "parameter"),
    [
        ("series?type=t", "field"),
        ("series?field=n", "type"),
        ("series?type=t&field=/a~b", "field"),
        ("series?type=t&field=a%00", "field"),
        ("series?type=t&field=n&max_field=0.0.0.0.0", "max_field"),
        ("series?type=t&field=n&from=yesterday", "from"),
        ("series?type=t&field=n&points=0", "points"),
        ("series?field=n&stream=a&stream_pattern=a", "stream_pattern"),
        ("series?field=n&stream_pattern=a%00", "stream_pattern"),
        ("series?field=n&stream_pattern=a&after=%00", "after"),
        ("series?field=n&stream=a&limit=1", "limit"),
        ("series?field=n&stream=a&states=true&min_field=n", "states"),
        ("series?field=n&stream=a&format=xls", "format"),
        ("latest?search=%00", "search"),
        ("related", "correlation_id"),
        ("related?correlation_id=x&causation_id=x", "correlation_id"),
        ("related?correlation_id=x&after=4", "after"),
    ],
)
async def test_a_refusal_names_the_parameter(node: HttpNode, path: str, parameter: str) -> None:
    reply = await node.call("GET", f"/v1/{path}")
    assert (reply.code, reply.json["pointer"]) == ("invalid-request", parameter)


@pytest.mark.parametrize("path", ["series?type=t&field=n", "related?causation_id=x", "latest?limit=1"])
async def test_scans_wait_for_a_position_like_other_reads(node: HttpNode, path: str) -> None:
    assert (await node.call("GET", f"/v1/{path}&consistency=leader&wait_for=3")).status == 200
    assert (await node.call("GET", f"/v1/{path}&wait_for=4&wait_ms=1")).code == "timeout"
