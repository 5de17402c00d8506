"""The parameters `every`, `zone`, `offset` and `increase` of `GET /v1/series`."""

from __future__ import annotations

import zoneinfo
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.fixtures.http_node import HttpNode, running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")

READINGS = {
    "2026-01-01T10:00": 990,
    "2026-10-23T21:00": 1000,
    "2026-10-24T21:59": 0,  # a false zero, alone in its day
    "2026-10-24T22:00": 1003,
    "2026-10-25T22:59": 1010,  # in the 25th hour
    "2026-10-25T23:00": 2,
}
DAYS = "field=kwh&every=1d&zone=Europe/Berlin&increase=true"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[HttpNode]:
    async with running_node(tmp_path_factory.mktemp("every")) as node:
        for stream, factor in (("meter-a", 1), ("meter-b", 100)):
            events = [
                {"event_type": "t", "data": {"kwh": kwh * factor}, "occurred_at": f"{at}:00Z"}
                for at, kwh in READINGS.items()
            ]
            await node.append(stream, *events)
        yield node


async def get(node, query):
    return await node.call("GET", f"/v1/series?{query}")


def increases(series):
    return [point["increase"] for point in series["points"]]


async def test_a_meter_grows_by_the_days_of_its_zone(node):
    found = (await get(node, f"stream=meter-a&{DAYS}")).json
    assert [(point["time"][5:13], point["increase"]) for point in found["points"]] == [
        ("12-31T23", 0),
        ("10-22T22", 10),
        ("10-23T22", 3),
        ("10-24T22", 9),
        ("10-25T23", 0),
    ]
    assert set(found) == {"points", "interval_us", "sampled", "increase_from_us", "increase_until_us"}


@pytest.mark.parametrize(("since", "expected"), [("10-22T22", [10, 3, 9, 0]), ("10-24T22", [9, 0])])
async def test_the_readings_before_the_range_are_the_baseline(node, since, expected):
    assert increases((await get(node, f"stream=meter-a&{DAYS}&from=2026-{since}:00:00Z")).json) == expected


async def test_each_stream_is_a_counter_of_its_own(node):
    assert increases((await get(node, f"type=t&{DAYS}")).json) == [0, 1010, 303, 909, 0]
    assert increases((await get(node, "type=t&field=kwh&increase=true&points=1")).json) == [2222]
    merged = (await get(node, f"type=t&{DAYS}")).json
    assert [point["reset"] for point in merged["points"]] == [False, False, False, True, False]
    page = (await get(node, f"stream_pattern=meter-*&{DAYS}")).json
    assert [sum(increases(each)) for each in page["series"]] == [22, 2200]
    assert page["interval_us"] == 86_400 * 10**6


async def test_a_table_has_the_increase_only_on_request(node):
    lines = (await get(node, f"stream=meter-a&{DAYS}&format=csv")).body.decode().splitlines()
    assert lines[0].endswith(",sampled,increase,reset,local_time")
    assert [line.split(",")[8] for line in lines[1:3]] == ["0.0", "10.0"]
    assert [line.split(",")[9] for line in lines[1:]] == ["false", "false", "false", "true", "false"]
    before_the_reset = await get(node, f"stream=meter-a&{DAYS}&format=csv&until=2026-10-24T00:00:00Z")
    assert before_the_reset.body.decode().splitlines()[0].endswith(",sampled,increase,local_time")
    assert b"increase" not in (await get(node, "stream=meter-a&field=kwh&every=1d&format=csv")).body


@pytest.mark.parametrize(
    ("query", "pointer"),
    [
        *(
            (f"every={each}", "every")
            for each in ("0d", "90s", "1M", "d", "0.5mo", "1mo1d", "1000000d", "1d&points=5", "1m")
        ),
        ("every=1m&from=2000-01-01T00:00:00Z&until=2001-01-01T00:00:00Z", "every"),
        *(
            (f"every=1d&zone={each}", "zone")
            for each in ("Mars/Base", "Europe", "../UTC", "/UTC", "zone.tab", "__init__/x", "a%00", "x" * 200)
        ),
        ("zone=UTC", "zone"),
        ("offset=6h", "offset"),
        *((f"every=8h&offset={each}", "offset") for each in ("6", "1.5m", "6:00", "1mo", "30s", "h", "--6h")),
        *((f"every=1mo&offset={each}", "offset") for each in ("28d", "-4w")),
        ("states=true&increase=true", "increase"),
    ],
)
async def test_a_mistake_is_refused_by_its_name(node, query, pointer):
    reply = await get(node, f"stream=meter-a&field=kwh&{query}")
    assert (reply.status, reply.json["pointer"]) == (400, pointer)


async def test_a_node_without_time_zones_knows_utc_and_offsets(node, monkeypatch):
    def missing(name):
        raise zoneinfo.ZoneInfoNotFoundError(name)

    monkeypatch.setattr("zoneinfo.ZoneInfo", missing)
    assert "tzdata" in (await get(node, f"stream=meter-a&{DAYS}")).json["detail"]
    for zone, start in (("UTC", "2026-01-01T00:00"), ("%2B05:30", "2025-12-31T18:30")):
        found = (await get(node, f"stream=meter-a&field=kwh&every=1mo&zone={zone}")).json
        assert found["points"][0]["time"].startswith(start)
