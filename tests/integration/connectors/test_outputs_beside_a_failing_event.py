"""Tests what becomes of the other events while a target keeps failing on one, without saying that it refuses it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from shoal.features.connectors import running_connector
from shoal.features.connectors.outputs import engine
from shoal.features.connectors.outputs.target import BrokeOff, Outage
from shoal.types import Event
from tests.integration.connectors.test_postgresql_target import send
from tests.support.fakes.output_target import FakeTarget, set_output, until_status
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.servers.influxdb import shared_influxdb
from tests.support.servers.postgresql import shared_postgresql
from tests.support.waiting import eventually

BAD = 13
POSTGRESQL = "postgresql://ada@127.0.0.1:1/db"
INFLUXDB = "influxdb://127.0.0.1:1/db"
REPLAY = "/v1/subscriptions/%24output:out/parked/replay"

Fault = Callable[[], Awaitable[object]]


async def hangs() -> None:
    await asyncio.Event().wait()


async def is_unavailable() -> None:
    raise Outage("internal error")


async def breaks_off() -> None:
    raise BrokeOff("the connection was lost")


async def surprises() -> None:
    raise KeyError(BAD)


class ChokingTarget(FakeTarget):
    """Runs `fault` in place of each batch for which `chokes` is true."""

    def __init__(self) -> None:
        super().__init__()
        self.fault: Fault = is_unavailable
        self.chokes: Callable[[list[Any]], bool] = lambda values: BAD in values
        self.faults = 0

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        if self.chokes([each.data for each in events]):
            self.faults += 1
            await self.fault()
        return await super().send(events)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpNode]:
    for name in ("FIRST_RETRY_S", "OUTAGE_RETRY_S", "LINGER_S"):
        monkeypatch.setattr(engine, name, 0.001)
    monkeypatch.setattr(running_connector, "RETRY_MAX_S", 0.001)
    async with running_node(tmp_path) as made:
        yield made


@pytest.fixture
def target(monkeypatch: pytest.MonkeyPatch) -> ChokingTarget:
    fake = ChokingTarget()
    monkeypatch.setattr(engine, "create_target", lambda *_: fake)
    monkeypatch.setattr(engine, "SEND_S", 0.02)
    return fake


async def append_each(node: HttpNode, *values: Any) -> None:
    for value in values:
        await node.append("a", value)


async def kinds_of_findings(node: HttpNode) -> set[str]:
    return {each["kind"] for each in (await node.call("GET", "/v1/health")).json["findings"]}


@pytest.mark.parametrize("url", [POSTGRESQL, INFLUXDB])
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (hangs, "did not respond"),
        (is_unavailable, "internal error"),
        (breaks_off, "connection was lost"),
        (surprises, "KeyError"),
    ],
)
async def test_an_event_that_always_fails_is_parked_once_the_target_accepts_others(
    node: HttpNode, target: ChokingTarget, url: str, fault: Fault, reason: str
) -> None:
    target.fault = fault
    await append_each(node, 1, BAD)
    await set_output(node, url)
    await eventually(lambda: target.faults > 20)
    await until_status(node, state="failing", lag=1, parked=0)
    await append_each(node, 2, 3)
    status = await until_status(node, state="running", lag=0, parked=1, transferred=3)
    assert reason in status["refusals"][0]["reason"]
    assert {*target.received} == {1, 2, 3}


async def test_neither_neighbours_that_fail_too_nor_a_replay_hold_up_the_others(
    node: HttpNode, target: ChokingTarget
) -> None:
    await append_each(node, BAD, BAD, BAD, 1)
    await set_output(node, POSTGRESQL)
    await until_status(node, lag=0, parked=3, transferred=1)
    await node.call("POST", REPLAY)
    await until_status(node, state="failing")
    await append_each(node, 2)
    await until_status(node, state="running", lag=0, parked=3, transferred=2)
    target.chokes = lambda _: False
    await node.call("POST", REPLAY)
    await until_status(node, parked=0, transferred=5)


@pytest.mark.parametrize("working", [(), (30,), range(0, 1_000, 7)], ids=["never", "once", "now and then"])
async def test_a_target_that_fails_whatever_it_gets_has_nothing_parked(
    node: HttpNode, target: ChokingTarget, working: Sequence[int]
) -> None:
    requests = count(1)
    target.chokes = lambda _: next(requests) not in working
    await append_each(node, *range(40))
    await set_output(node, POSTGRESQL)
    await eventually(lambda: target.faults > 100)
    target.chokes = lambda _: False
    await until_status(node, lag=0, parked=0, transferred=40)
    assert {*target.received} == {*range(40)}


@pytest.mark.parametrize("url", ["shoal+http://127.0.0.1:1", "mqtt://127.0.0.1:1"])
async def test_a_target_whose_order_is_that_of_arrival_waits_and_says_so(
    node: HttpNode, target: ChokingTarget, url: str
) -> None:
    await append_each(node, 1, BAD, 2)
    await set_output(node, url)
    await eventually(lambda: target.faults > 30)
    await until_status(node, state="failing", lag=2, parked=0, last_error="internal error")
    assert "connector-failing" in await kinds_of_findings(node)
    assert target.received == [1]


async def test_a_small_append_does_not_keep_a_large_one_from_being_split(
    node: HttpNode, target: ChokingTarget
) -> None:
    target.fault = breaks_off
    target.chokes = lambda values: len(values) > 4
    await node.append("a", 0)
    await node.append("a", *range(1, 10))
    await set_output(node)
    await until_status(node, lag=0, parked=0)
    assert target.received == [*range(10)]


@pytest.mark.slow
async def test_a_row_on_which_postgresql_runs_out_of_time(node: HttpNode) -> None:
    postgresql = await asyncio.to_thread(shared_postgresql)
    database = await asyncio.to_thread(postgresql.new_database)
    await send(postgresql.url(database))
    slow_trigger = (
        "CREATE FUNCTION rule() RETURNS trigger LANGUAGE plpgsql AS "
        f"$$BEGIN IF NEW.data = '{BAD}' THEN PERFORM pg_sleep(600); END IF; RETURN NEW; END$$; "
        "CREATE TRIGGER rule BEFORE INSERT ON shoal_events FOR EACH ROW EXECUTE FUNCTION rule(); "
        f"ALTER DATABASE {database} SET statement_timeout = '300ms'"
    )
    await asyncio.to_thread(postgresql.sql, slow_trigger, database)
    await node.append("a", 1, BAD, 2)
    await node.append("b", 3)
    await set_output(node, postgresql.url(database))
    status = await until_status(node, state="running", lag=0, parked=1, transferred=3)
    assert "statement timeout" in status["refusals"][0]["reason"]
    rows = await asyncio.to_thread(
        postgresql.sql, "SELECT data FROM shoal_events ORDER BY position", database
    )
    assert rows == ["1", "2", "3"]


@pytest.mark.slow
async def test_a_point_whose_shard_influxdb_cannot_open(node: HttpNode) -> None:
    influxdb = await asyncio.to_thread(shared_influxdb)
    database = await asyncio.to_thread(influxdb.new_database)
    await set_output(node, influxdb.url(database))
    await node.append("a", {"event_type": "read", "data": 1})
    await until_status(node, transferred=1)

    def block_the_next_shard() -> None:
        (shard,) = (influxdb.directory / "data" / database / "autogen").iterdir()
        shard.with_name(str(int(shard.name) + 1)).touch()

    await asyncio.to_thread(block_the_next_shard)
    await node.append("a", {"event_type": "read", "data": BAD, "occurred_at": "2020-01-01T00:00:00Z"})
    await node.append("a", {"event_type": "read", "data": 2})
    status = await until_status(node, state="running", lag=0, parked=1, transferred=2)
    assert "responded with 500" in status["refusals"][0]["reason"]
    rows = await asyncio.to_thread(influxdb.query, 'SELECT value FROM "read"', database)
    assert [each["value"] for each in rows] == [1, 2]


@pytest.mark.slow
async def test_a_dead_and_a_hanging_output_do_not_delay_a_healthy_one(
    node: HttpNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "CONNECT_S", 3_600)
    monkeypatch.setattr(engine, "OUTAGE_RETRY_S", 0.1)
    async with (
        tcp_server(lambda reader, _: reader.read()) as port,
        running_node(tmp_path / "centre") as centre,
    ):
        for name, each in (("dead", 1), ("hanging", port)):
            await node.call("PUT", f"/v1/outputs/{name}", {"url": f"influxdb://127.0.0.1:{each}/db"})
        await set_output(node, f"shoal+{centre.url}")
        for sent in range(1, 4):
            await node.append("a", sent)
            await until_status(node, state="running", lag=0, transferred=sent)
        await eventually(lambda: kinds_of_findings(node), lambda kinds: "connector-failing" in kinds)
        outputs = (await node.call("GET", "/v1/outputs")).json["outputs"]
        assert [(each["status"]["state"], each["status"]["lag"]) for each in outputs] == [
            ("failing", 3),
            ("starting", 3),
            ("running", 0),
        ]
        await node.call("DELETE", "/v1/outputs/hanging")
