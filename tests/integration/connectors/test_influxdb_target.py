"""Tests for the InfluxDB output, against a real InfluxDB 1 server. InfluxDB 2 and proxies are faked."""

from __future__ import annotations

import asyncio
import json
import random
import time
from contextlib import asynccontextmanager
from urllib.parse import unquote

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.structs import replace

from shoal.features.connectors.outputs.engine import create_target
from shoal.features.connectors.outputs.influxdb_replies import Reply
from shoal.features.connectors.outputs.target import Origin, Outage, Refused, WrongSetup
from shoal.model.lost import placeholder
from shoal.types import BINARY, Event
from tests.support.servers.influxdb import PASSWORD, shared_influxdb

NOW_US = 1_800_000_000_000_000
ORIGIN = Origin("charts", "main", "first")


def event(version, data, **more):
    raw = data if isinstance(data, bytes) else json.dumps(data).encode()
    return replace(Event("cellar", version, version + 1, f"id{version}", "sample", NOW_US, raw), **more)


@pytest.fixture
def server():
    return shared_influxdb()


@pytest.fixture
def database(server):
    return server.new_database()


@asynccontextmanager
async def connected(url):
    target = create_target(url, ORIGIN)
    try:
        await target.connect()
        yield target
    finally:
        await target.close()


async def send(url, *events):
    async with connected(url) as target:
        return await target.send(events)


async def test_data_becomes_fields(server, database):
    cases = [
        ({"t": 19, "on": True, "gone": None}, {"t": 19, "on": True}),
        ({"t": 19.5, "big": 10**30}, {"t": 19.5, "big": 1e30}),
        ({"ENERGY": {"Power": [1, {"a": "b"}]}}, {"ENERGY.Power.0": 1, "ENERGY.Power.1.a": "b"}),
        (
            {"time": "noon", "stream": 1, "": 2, "_name": 3},
            {"time_": "noon", "stream_": 1, "_": 2, "_name_": 3},
        ),
        ('a "b"\n\\', {"value": 'a "b"\n\\'}),
        ({"nothing": {}}, {"event_id": "id5"}),
    ]
    events = [event(version, data) for version, (data, _) in enumerate(cases)]
    events.append(event(6, b"\0\xff", content_type=BINARY))
    assert await send(server.url(database), *events) == {}
    assert server.query("SELECT * FROM sample", database) == [
        {"time": NOW_US * 1000 + version, "stream": "cellar", **fields}
        for version, fields in enumerate([fields for _, fields in cases] + [{"value": "AP8="}])
    ]


async def test_any_name_and_any_text_arrives(server, database):
    chance = random.Random(1)

    def text():
        return "".join(chance.choices("a \\\\,=\"'#\n\r\tä", k=chance.randint(1, 4)))

    events = [event(n, {text(): text()}, stream_id=text(), event_type=text()) for n in range(150)]
    assert await send(server.url(database), *events) == {}
    _, body = server.request("GET", f"/query?db={database}&epoch=ns&q=SELECT+*+FROM+/./")
    found = {
        row[0] - NOW_US * 1000: (
            unquote(series["name"]),
            {unquote(k): unquote(v) for k, v in zip(series["columns"][1:], row[1:], strict=True) if v},
        )
        for series in json.loads(body)["results"][0]["series"]
        for row in series["values"]
    }
    assert found == {e.version: (e.event_type, {"stream": e.stream_id, **e.data}) for e in events}


async def test_points_that_came_in_by_line_protocol_keep_their_tags(server, database):
    metadata = b'{"room": "living room", "correlation_id": "7"}'
    point = event(0, {"t": 1}, stream_id=r"sample,room=living\ room", metadata_raw=metadata)
    await send(server.url(database), point)
    assert server.query("SHOW TAG KEYS", database) == [{"tagKey": "room"}, {"tagKey": "stream"}]
    assert len(server.query("SELECT t FROM sample WHERE room = 'living room'", database)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("occurred_us", [None, NOW_US - 10**9])
async def test_one_large_append_keeps_every_point_however_it_is_cut(server, database, occurred_us):
    events = [event(995_000 + n, b'{"n": 1}', clock_raw=occurred_us) for n in range(10_000)]
    async with connected(server.url(database)) as target:
        await target.send(events[:3333])
        if occurred_us:
            await asyncio.to_thread(server.kill)
            try:
                with pytest.raises((Outage, OSError)):
                    await target.send(events[3333:4000])
            finally:
                await asyncio.to_thread(server.start)
    async with connected(server.url(database)) as target:
        for start in range(1234, 10_000, 999):
            await target.send(events[start : start + 999])
    start_ns = (occurred_us or NOW_US) * 1000
    query = f"SELECT count(n) FROM sample WHERE time >= {start_ns} AND time < {start_ns} + 1ms"
    assert server.query(query, database)[0]["count"] == 10_000


async def test_only_the_events_with_bad_content_are_refused(server, database):
    unwritable = [
        event(0, 1, clock_raw=10**16),
        event(1, 10**400),
        event(2, {"a.b": 1, "a": {"b": 2}}),
        event(3, [0] * 10_002),
        event(4, rb'"\ud800"'),
    ]
    async with connected(server.url(database)) as target:
        assert list(await target.send([*unwritable, event(5, 1)])) == [1, 2, 3, 4, 5]
        assert await target.send([event(7, 2)]) == {}
    assert [row["value"] for row in server.query("SELECT value FROM sample", database)] == [1, 2]


@pytest.mark.parametrize("name", ["value", 'a "b",c'])
async def test_a_field_of_another_type_arrives_under_a_name_with_its_type(server, database, name):
    data = [{name: 21.5}, {name: "ON"}, {name: True}, {name: 3}, {name: "OFF", f"{name}_string": "own"}]
    events = [event(version, each, event_type="a b") for version, each in enumerate(data)]
    async with connected(server.url(database)) as target:
        # InfluxDB refuses a whole batch in which a new field has values of different types. The output connector would
        # then split the batch, so the test does the same below.
        with pytest.raises(Refused, match="field type conflict"):
            await target.send(events)
        for batch in (events[:1], events[1:], events):
            assert await target.send(batch) == {}
    data[1:3] = {f"{name}_string": "ON"}, {f"{name}_boolean": True}
    data[4] = {f"{name}_string": "own", f"{name}_string_string": "OFF"}
    assert server.query('SELECT * FROM "a b"', database) == [
        {"time": NOW_US * 1000 + version, "stream": "cellar", **each} for version, each in enumerate(data)
    ]


async def test_points_beyond_the_retention_policy_are_refused(server, database):
    server.query(f"CREATE RETENTION POLICY week ON {database} DURATION 7d REPLICATION 1")
    old = [event(version, 1, clock_raw=10**15) for version in (0, 1)]
    async with connected(server.url(database) + "?rp=week") as target:
        for batch in (old, [old[0], event(2, 1, clock_raw=time.time_ns() // 1000), old[1]]):
            refused = await target.send(batch)
            assert list(refused) == [1, 2]
            assert "older than InfluxDB's retention policy allows" in refused[1]


async def test_a_wrong_setup_names_its_remedy(server, database):
    server.query("CREATE USER guest WITH PASSWORD 'x'")
    for url, remedy in [
        (server.url(database, password=PASSWORD + "x"), "correct the user and the password"),
        (server.url(database, "guest", "x"), "allow the user"),
        (server.url("missing"), "create the database"),
        (server.url("") + "?org=home&bucket=b", "InfluxDB 1 takes a database"),
        (server.url(database) + "?rp=missing", "create the retention policy"),
    ]:
        with pytest.raises(WrongSetup, match=remedy) as raised:
            await send(url, event(0, 1))
        assert PASSWORD not in str(raised.value)


async def test_version_2_gets_its_token_and_compressed_points():
    requests = []

    async def write(request):
        headers, body = request.headers, await request.text()
        requests.append((request.path_qs, headers["Authorization"], headers["Content-Encoding"], body))
        if body:
            return web.Response(status=204)
        return web.json_response({"code": "invalid", "message": "writing requires points"}, status=400)

    async with RawTestServer(write) as fake:
        await send(f"influxdb://a%2Fb==@127.0.0.1:{fake.port}?org=my%20home&bucket=b", event(7, {"t": 19}))
    line = f"sample,stream=cellar t=19.0 {NOW_US * 1000 + 7}\n"
    assert requests[-1] == ("/api/v2/write?org=my+home&bucket=b", "Token a/b==", "gzip", line)


@pytest.mark.parametrize(
    ("status", "message", "kind"),
    [
        (200, "", WrongSetup),
        (302, "", WrongSetup),
        (400, "", Refused),
        (413, "", Refused),
        (422, "failure writing points to database: partial write", Refused),
        (429, "", Outage),
        (500, "engine: no space left on device", Outage),
        (500, "unexpected error writing points to database: partial write", Refused),
        (503, "", Outage),
    ],
)
def test_only_errors_about_content_park_events(status, message, kind):
    assert type(Reply(status, message).failure()) is kind


@pytest.mark.parametrize(
    "rest", ["", "?org=a", "?bucket=b", "/a?db=b", "/a?precision=s", "?db=a&org=a&bucket=b"]
)
def test_wrong_urls_are_refused(rest):
    with pytest.raises(ValueError, match="bucket"):
        create_target(f"influxdb://127.0.0.1{rest}", ORIGIN)


async def test_a_placeholder_differs_from_an_event_of_its_type(server, database):
    lost = Event.of_row(placeholder("cellar", 3, 4, NOW_US))
    imitation = event(
        4, {"version": 4}, event_type="$lost", stream_id="a,lost=true", metadata_raw=b'{"lost":"true"}'
    )
    assert await send(server.url(database), lost, imitation) == {}
    points = server.query('SELECT * FROM "$lost"', database)
    assert [(point["version"], point.get("lost")) for point in points] == [(3, "true"), (4, None)]
