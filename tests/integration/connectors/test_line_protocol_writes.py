"""Tests that the last write in line protocol decides, and that the mistakes of senders are reported."""

from __future__ import annotations

import asyncio
import re
import warnings
from pathlib import Path
from random import Random

import pytest

from shoal.features.connectors.influx import mistakes
from shoal.features.connectors.influx.mistakes import Mistakes
from tests.support.fixtures.alarms import hurry, set_alarm, webhook
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.tokens import add, bearer

SECONDS = 1_700_000_000
NOW_NS = SECONDS * 10**9


async def post(node: HttpNode, body: str, query: str = "", **headers: str) -> None:
    reply = await node.call("POST", f"/write?{query}", data=body.encode(), headers=headers)
    assert reply.status == 204, reply.body


async def write(node: HttpNode, stream: str, *requests: str, time_ns: int = NOW_NS) -> None:
    """Send requests in which each letter is the value of a point."""
    for letters in requests:
        await post(node, "\n".join(f'{stream} v="{letter}" {time_ns}' for letter in letters))


async def data(node: HttpNode, stream: str) -> list[dict]:
    reply = await node.call("GET", f"/v1/streams/{stream}?limit=1000")
    return [event["data"] for event in reply.json["events"]]


async def letters(node: HttpNode, stream: str) -> str:
    return "".join(each["v"] for each in await data(node, stream))


async def problems(node: HttpNode, **headers: str) -> list[str]:
    reply = await node.call("GET", "/v1/health", headers=headers)
    return [text for text in reply.json["problems"] if text.startswith("points")]


@pytest.mark.slow
@pytest.mark.parametrize("events_per_append", [100, 1, 2])
async def test_a_value_that_returns_is_stored_and_a_repeated_request_is_not(
    tmp_path: Path, events_per_append: int
) -> None:
    cases = {
        "A B A": "ABA",
        "ABA": "ABA",
        "ABA ABA A": "ABA",
        "AB AB B": "AB",
        "AAA A": "A",
        "A B A B A A": "ABABA",
        "ABC BA BA": "ABCA",
        "A BA BA": "ABA",
    }
    async with running_node(tmp_path, {"limits.events_per_append": events_per_append}) as node:
        for number, (requests, expected) in enumerate(cases.items()):
            await write(node, f"s{number}", *requests.split())
            assert await letters(node, f"s{number}") == expected, requests


@pytest.mark.slow
async def test_random_requests_leave_the_values_that_influxdb_would_have(tmp_path: Path) -> None:
    random = Random(1)
    wanted: dict[str, int] = {}
    async with running_node(tmp_path, {"limits.events_per_append": 4}) as node:
        for _ in range(80):
            lines = []
            for _ in range(random.randint(1, 7)):
                offset_ns = random.choice([0, 1, 10**9])
                names = random.sample("xy", random.randint(1, 2))
                fields = {f"{name}{offset_ns}": random.randrange(2) for name in names}
                wanted |= fields
                lines.append(f"m {','.join(f'{k}={v}i' for k, v in fields.items())} {NOW_NS + offset_ns}")
            await post(node, "\n".join(lines))
            stored = await data(node, "m")
            assert {name: value for each in stored for name, value in each.items()} == wanted
            await post(node, "\n".join(lines))
            assert await data(node, "m") == stored


async def test_a_point_a_nanosecond_later_does_not_make_a_retry_a_return(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await write(node, "m", "A")
        await write(node, "m", "B", time_ns=NOW_NS + 1)
        await write(node, "m", "A")
        assert await letters(node, "m") == "AB"


@pytest.mark.parametrize("restart", [False, True])
async def test_removed_points_still_count(tmp_path: Path, restart: bool) -> None:
    async def check(node: HttpNode) -> None:
        await write(node, "some", "A", "A")
        await write(node, "all", "B", "AB")
        assert [await letters(node, "some"), await letters(node, "all")] == ["BZA", "Z"]
        await write(node, "all", "A", "A")
        assert await letters(node, "all") == "ZA"

    async with running_node(tmp_path) as node:
        for stream, first_kept in (("some", 1), ("all", 2)):
            await write(node, stream, "AB")
            await write(node, stream, "Z", time_ns=NOW_NS + 10**9)
            body = {"before_version": first_kept, "require_snapshot": False}
            assert (await node.call("POST", f"/v1/streams/{stream}/scavenge", body)).status == 200
        if not restart:
            await check(node)
    if restart:
        async with running_node(tmp_path) as node:
            await check(node)


@pytest.mark.slow
async def test_concurrent_requests_through_all_members_store_a_return_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(3)
        nodes = [member.http for member in cluster.up.values()]
        for request in ("ABA", "B", "A", "B"):
            await asyncio.gather(*(write(node, "m", request) for node in nodes * 3))
        for node, request in zip(nodes * 2, "ABABAB", strict=True):
            await write(node, "m", request)
        assert await letters(nodes[0], "m") == "AB" * 6


async def test_a_value_returns_to_a_time_whose_unit_is_not_stated(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await write(node, "m", "A", "B", "A", "A", time_ns=SECONDS)
        assert await letters(node, "m") == "ABA"


async def test_each_leak_of_a_detector_with_an_unset_clock_is_told(tmp_path: Path, monkeypatch) -> None:
    hurry(monkeypatch)
    async with webhook() as phone, running_node(tmp_path) as node:
        await post(node, "cellar water_leak=false")
        await set_alarm(node, "leak", {"kind": "value", "field": "water_leak", "equals": "wet"}, phone.url)
        # The detector restarts before its second leak, so that it has the same uptime.
        for point in ("true 4", "false 60", "true 4"):
            await post(node, f"cellar water_leak={point}", "precision=s")
            await phone.next()
    assert [each["state"] for each in phone.attempts] == ["firing", "over", "firing"]


def send_with_both_clients(node: HttpNode, states: list[bool]) -> None:
    import influxdb
    import influxdb_client
    from influxdb_client.client.write_api import SYNCHRONOUS

    points = [{"measurement": "door", "fields": {"open": state}, "time": SECONDS} for state in states]
    with influxdb.InfluxDBClient(*node.address, database="kitchen") as client:
        client.write_points(points, time_precision="s")
    with influxdb_client.InfluxDBClient(node.url, "any", org="any") as client:
        client.write_api(SYNCHRONOUS).write("freezer", record=points, write_precision="s")


@pytest.mark.slow
async def test_the_clients_of_influxdb_get_reports_whose_remedies_end_them(tmp_path: Path, caplog) -> None:
    async with running_node(tmp_path) as node:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # in the clients
            await asyncio.to_thread(send_with_both_clients, node, [True])
            [mixed] = await problems(node)
            assert "'freezer' and 'kitchen' are mixed in the stream 'door'" in mixed
            assert mixed in caplog.text
            for method, path in re.findall(r"`(\w+) (/\S+)`", mixed):
                assert (await node.call(method, path)).status < 300
            await asyncio.to_thread(send_with_both_clients, node, [True, False, True])
        assert await problems(node) == []
        for name in ("freezer", "kitchen"):
            events = (await node.call("GET", f"/v1/stores/{name}/events")).json["events"]
            assert [event["data"]["open"] for event in events] == [True, False, True]


async def test_a_database_that_names_no_store_is_logged_once(tmp_path: Path, caplog) -> None:
    async with running_node(tmp_path) as node:
        await node.call("PUT", "/v1/stores/kitchen")
        for query in ("db=main", "db=kitchen", "bucket=kitchn", "db=kitchn"):
            await post(node, "m f=1", query)
    assert re.findall(r"there is no store '(\w+)', so points", caplog.text) == ["kitchn"]


async def test_a_limited_token_sees_only_the_mistakes_in_its_streams(tmp_path: Path) -> None:
    admin = bearer(await add(tmp_path, "admin"))
    own, other = [bearer(await add(tmp_path, "read", [pattern])) for pattern in ("own", "other")]
    async with running_node(tmp_path) as node:
        for database in ("a", "b"):
            await post(node, "own f=1 1", f"db={database}", **admin)
        before = await problems(node, **own)
        for database in ("c", "d"):
            await post(node, "hidden f=1 1", f"db={database}", **admin)
        assert len(before) == 1
        assert await problems(node, **own) == before
        assert await problems(node, **other) == []
        assert all("'hidden' and 1 more" in text for text in await problems(node, **admin))


def reported(noted: Mistakes, now_ms: int) -> list[str]:
    return [*map(str, noted.findings(lambda _: True, {"main"}, now_ms))]


def test_reports_end_an_hour_after_the_senders_were_told_apart_or_stopped() -> None:
    noted = Mistakes()
    for database in ("main", "no store's name"):
        noted.note_databases(database, ["t"], {"main"}, 0)
    [mixed] = reported(noted, mistakes.REPORTED_MS - 1)
    assert mixed.endswith(". Add a tag that tells the senders apart")
    for database, stream_id in (("main", "t"), ("no store's name", "t,room=a")) * 2:
        noted.note_databases(database, [stream_id], {"main"}, 1)
    assert reported(noted, mistakes.REPORTED_MS + 1) == []


def test_only_a_limited_number_of_streams_is_remembered() -> None:
    noted = Mistakes()
    streams = [f"s{number}" for number in range(mistakes.REMEMBERED_STREAMS + 1)]
    noted.note_databases("a", streams, {"main"}, 0)
    assert noted.note_databases("b", streams[:1], {"main"}, 0) is None
    noted.note_databases("b", streams[2:], {"main"}, 0)
    assert [f"and {mistakes.REPORTED_STREAMS - 1} more" in text for text in reported(noted, 0)] == [True]
