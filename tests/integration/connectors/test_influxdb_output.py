"""What an output to InfluxDB delivers and reports when InfluxDB refuses points."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from shoal.features.connectors.connector import Activity
from shoal.features.connectors.outputs.target_warnings import MAX_WARNINGS, SHOWN_DAYS, TargetWarnings
from shoal.testing.clock import FakeClock
from shoal.types import timestamp
from tests.support.fakes.influxdb_releases import FakeInfluxdb2, FakeInfluxdb3
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures.http_node import running_node
from tests.support.servers.influxdb import shared_influxdb

ROUTES = ["?org=home&bucket=home", "/home"]
DAY_US = 86_400_000_000


def reading(data, event_type="message", days_ago=0):
    at = timestamp(time.time_ns() // 1000 - days_ago * DAY_US)
    return {"event_type": event_type, "data": data, "occurred_at": at}


async def append(node, *events):
    reply = await node.call("POST", "/v1/streams/cellar", {"events": events})
    assert reply.status < 300, reply.body


@asynccontextmanager
async def sending_to(handler, tmp_path, events, route=ROUTES[0]):
    async with RawTestServer(handler) as server, running_node(tmp_path) as node:
        await append(node, *events)
        await set_output(node, f"influxdb://token-of-ada@127.0.0.1:{server.port}{route}")
        yield node


@pytest.mark.slow
async def test_a_renamed_field_is_reported_across_a_restart_and_the_remedy_works(tmp_path, caplog):
    server = await asyncio.to_thread(shared_influxdb)
    database = server.new_database()
    async with running_node(tmp_path) as node:
        await set_output(node, server.url(database))
        for count, value in enumerate(["ON", 12.5, 13.5], 1):
            await append(node, reading({"value": value}))
            status = await until_status(node, transferred=count)
        (warning,) = status["warnings"]
        assert 'numbers of the field "value" are written to "value_float"' in warning
    assert caplog.text.count(warning) == 1
    async with running_node(tmp_path) as node:
        await until_status(node, lag=0, warnings=[warning])
        await append(node, reading({"value": 14.5}, "temperature"))
        await until_status(node, lag=0, warnings=[warning])
    rows = server.query("SELECT value, value_float FROM message", database)
    assert [row.get("value") or row["value_float"] for row in rows] == ["ON", 12.5, 13.5]
    assert [row["value"] for row in server.query("SELECT * FROM temperature", database)] == [14.5]


def test_warnings_are_limited_and_expire():
    clock = FakeClock()
    warnings = TargetWarnings({}, Activity("output 'out'", clock, "s3cret-of-ada"), clock)
    for number in range(3 * MAX_WARNINGS):
        warnings.add(f"{number} s3cret-of-ada")
    assert warnings.shown()[:-1] == [f"{number} ***" for number in range(MAX_WARNINGS)]
    assert "more warnings" in warnings.shown()[-1]
    clock.advance(SHOWN_DAYS * DAY_US // 1000)
    warnings.add("1 s3cret-of-ada")
    clock.advance(DAY_US // 1000)
    assert warnings.shown() == ["1 ***"]


@pytest.mark.slow
async def test_events_that_are_too_old_arrive_after_following_the_remedy(tmp_path):
    server = await asyncio.to_thread(shared_influxdb)
    database = server.new_database()
    server.query(f"ALTER RETENTION POLICY autogen ON {database} DURATION 7d")
    async with running_node(tmp_path) as node:
        await append(node, *(reading({"n": n}, days_ago=n % 2 * 100) for n in range(20)))
        await set_output(node, server.url(database))
        status = await until_status(node, lag=0, parked=10)
        assert "send the parked events again (`shoal output replay`)" in status["refusals"][0]["reason"]
        server.query(f"ALTER RETENTION POLICY autogen ON {database} DURATION 365d")
        await node.call("POST", "/v1/subscriptions/$output:out/parked/replay")
        await until_status(node, transferred=20, parked=0)
    assert server.query("SELECT count(n) FROM message", database)[0]["count"] == 20


@pytest.mark.sampled
@pytest.mark.parametrize("fresh", [0, 100])
@pytest.mark.parametrize(
    ("status", "message", "requests"),
    [
        (500, "partial write: points beyond retention policy dropped={}", 4),
        (422, "partial write: point a,dropped=7 is outside retention policy dropped={} for database: 1f", 4),
        (422, "words of a later release dropped={}", 4),
        (400, "data in table message is outside of the retention period", 12),
    ],
)
async def test_an_old_history_costs_few_requests(tmp_path, status, message, requests, fresh):
    fake = FakeInfluxdb2(time.time_ns() - DAY_US * 1000, status, message)
    events = [reading({"n": n}, days_ago=0 if fresh and n % 2 else 9) for n in range(200)]
    async with sending_to(fake.write, tmp_path, events) as node:
        await until_status(node, lag=0, parked=200 - fresh, transferred=fresh)
    assert len(fake.lines) == fresh
    assert fake.requests <= requests


@pytest.mark.parametrize("route", ROUTES)
async def test_version_3_gets_all_but_the_event_that_it_refuses(tmp_path, route):
    fake = FakeInfluxdb3()
    events = [reading({"v": "ON"}, "door"), reading({"v": 1}, "heat"), reading({"v": 2}, "door")]
    async with sending_to(fake.write, tmp_path, [*events, reading({"forbidden": 1})], route) as node:
        status = await until_status(node, lag=0, parked=1, transferred=3)
    assert fake.rows == {("door", "v", '"ON"'), ("heat", "v", "1.0"), ("door", "v_float", "2.0")}
    assert "a rule that a later release adds" in status["refusals"][0]["reason"]
    assert ['"v_float"' in text and '"door"' in text for text in status["warnings"]] == [True]


@pytest.mark.parametrize(
    ("failure", "shown"),
    [
        ("Adding a new database would exceed limit of 5 databases", "it refuses every write"),
        ("db name did not start with a number or letter", "correct the database or bucket"),
        ("error from wal: the disk is full", "the disk is full"),
    ],
)
async def test_a_refusal_of_every_write_parks_nothing(tmp_path, failure, shown):
    fake = FakeInfluxdb3()
    fake.failure = failure
    async with sending_to(fake.write, tmp_path, [reading({"v": 1}), reading({"v": 2})]) as node:
        assert shown in (await until_status(node, state="failing", parked=0))["last_error"]
        fake.failure = None
        await until_status(node, state="running", transferred=2, parked=0)


async def test_a_server_that_expects_tls_fails_the_test(tmp_path):
    async def refuse(_):
        return web.Response(status=400, text="This port expects HTTPS.")

    async with sending_to(refuse, tmp_path, [reading({"v": 1})]) as node:
        reply = await node.call("POST", "/v1/outputs/out/test")
        assert "expects HTTPS.; check the scheme" in reply.body.decode()
        await until_status(node, state="failing", parked=0)
