"""Tests that no attempt of an output sends an event that was removed after its batch had been read."""

from __future__ import annotations

import asyncio

import asyncpg
import pytest
from aiohttp.test_utils import RawTestServer

from shoal.features.connectors.outputs import engine
from shoal.features.connectors.outputs.target import Outage, Refused, Suspect
from tests.support.fakes.influxdb_releases import FakeInfluxdb3
from tests.support.fakes.output_target import FakeTarget, set_output, until_status
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.http_node import running_node
from tests.support.servers.postgresql import shared_postgresql

PROGRESS = "/v1/subscriptions/%24output:out"


@pytest.fixture
async def node(tmp_path, monkeypatch):
    for name in ("FIRST_RETRY_S", "OUTAGE_RETRY_S", "SETUP_RETRY_S", "LINGER_S"):
        monkeypatch.setattr(engine, name, 0.001)
    async with running_node(tmp_path) as server:
        yield server


async def erase(node, stream_id="private"):
    assert (await node.call("DELETE", f"/v1/streams/{stream_id}?hard=true")).status < 300


class Interrupted(FakeTarget):
    """Fails `failures` attempts with `error`, and calls `remove` during the last of them."""

    def __init__(self, error, failures, remove):
        super().__init__()
        self.error, self.failures, self.remove = error, failures, remove

    async def send(self, events):
        self.failures -= 1
        if self.failures == 0:
            await self.remove()
        if self.failures >= 0:
            raise self.error
        return await super().send(events)


@pytest.mark.parametrize("removal", ["erasure", "scavenge"])
@pytest.mark.parametrize(
    ("error", "failures"),
    [
        (Outage("down"), 1),
        (Refused("too large"), 1),
        *((Suspect("a rule"), count) for count in (1, 2, 3, 4, 5, 6, 7, 8)),
    ],
)
async def test_a_removed_event_counts_as_lost_and_is_not_sent(node, monkeypatch, error, failures, removal):
    async def remove():
        if removal == "erasure":
            await erase(node)
        else:
            cut = {"keep_versions": 1, "require_snapshot": False, "force": True}
            await node.call("POST", "/v1/streams/private/scavenge", cut)

    target = Interrupted(error, failures, remove)
    monkeypatch.setattr(engine, "create_target", lambda *_: target)
    monkeypatch.setattr(engine, "BATCH_EVENTS", 2)
    await node.append("private", 1, 2, 3, 4)
    await node.append("other", 5)
    await set_output(node)
    kept = [5] if removal == "erasure" else [4, 5]
    await until_status(node, state="running", lag=0, parked=0, lost=5 - len(kept), transferred=len(kept))
    assert target.received == kept


async def test_a_replay_leaves_out_an_event_that_is_erased_meanwhile(node, monkeypatch):
    target = Interrupted(Refused("too large"), 0, lambda: erase(node))
    target.named = {1, 2}
    monkeypatch.setattr(engine, "create_target", lambda *_: target)
    await node.append("other", 1)
    await node.append("private", 2)
    await set_output(node)
    await until_status(node, parked=2)
    target.named, target.failures = set(), 1
    await node.call("POST", f"{PROGRESS}/parked/replay")
    await until_status(node, parked=0, lost=1, transferred=1)
    assert target.received == [1]


async def test_a_removal_of_other_events_does_not_interrupt_a_batch(node, monkeypatch):
    target = Interrupted(Refused("too large"), 1, lambda: erase(node))
    monkeypatch.setattr(engine, "create_target", lambda *_: target)
    connections = []
    monkeypatch.setattr(target, "connect", lambda: connections.append(1) or asyncio.sleep(0))
    await node.append("private", 0)
    await node.append("other", 1, 2)
    await set_output(node, stream_pattern="other")
    await until_status(node, lag=0, transferred=2)
    assert (target.received, connections) == ([1, 2], [1])


@pytest.mark.parametrize("moment", ["before a reconnect", "while the window is full"])
async def test_an_mqtt_output_does_not_publish_an_erased_event(node, moment):
    topics = []

    async def serve(reader, writer):
        await reader.read(1000)
        writer.write(b"\x20\x06\0\0\x03\x21\0\x01")  # one message may be in flight
        while (kind := await reader.read(1)) not in {b"", b"\xe0"}:
            length = (await reader.readexactly(1))[0]
            if length > 127:
                length += 128 * ((await reader.readexactly(1))[0] - 1)
            if body := await reader.readexactly(length):
                assert kind == b"\x32"
                topics.append(body[2 : 2 + body[1]])
                if len(topics) == 1:
                    await erase(node)
                    if moment == "before a reconnect":
                        return
                writer.write(b"\x40\x02" + body[2 + body[1] :][:2])

    await node.append("other", 1)
    await node.append("private", 2)
    async with tcp_server(serve) as port:
        await set_output(node, f"mqtt://127.0.0.1:{port}")
        await until_status(node, lag=0, lost=1, transferred=1, last_error=None)
        await node.call("DELETE", "/v1/outputs/out")
    assert {*topics} == {b"shoal/other"}


async def test_an_influxdb_output_does_not_repeat_an_erased_point_under_another_name(node):
    influxdb = FakeInfluxdb3()

    async def write(request):
        if request.path != "/ping" and "private" in await request.text():
            await node.call("DELETE", "/v1/streams/private?hard=true")
        return await influxdb.write(request)

    await node.append("other", "ON")
    await node.append("private", 2)
    async with RawTestServer(write) as server:
        await set_output(node, f"influxdb://token@127.0.0.1:{server.port}?org=home&bucket=home")
        await until_status(node, lag=0, lost=1, transferred=1)
    assert [value for _, _, value in influxdb.rows] == ['"ON"']


@pytest.mark.slow
async def test_a_postgresql_output_does_not_insert_an_erased_row_after_a_failed_copy(node, monkeypatch):
    async def refuse_once(*_, **__):
        monkeypatch.undo()
        await erase(node)
        raise asyncpg.UniqueViolationError

    server = await asyncio.to_thread(shared_postgresql)
    url = server.url(await asyncio.to_thread(server.new_database))
    monkeypatch.setattr(asyncpg.Connection, "copy_records_to_table", refuse_once)
    await node.append("other", 1)
    await node.append("private", 2)
    await set_output(node, url)
    await until_status(node, lag=0, lost=1, transferred=1)
    database = await asyncpg.connect(url, ssl=False)
    try:
        assert [row[0] for row in await database.fetch("SELECT stream_id FROM shoal_events")] == ["other"]
    finally:
        database.terminate()
