"""Tests that the lab's workload records its requests and responses accurately, even if the store is faulty or down."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import aiohttp
import pytest

from shoal.client.channels.appends import AppendChannel
from shoal_host.lab.calls import content_of
from shoal_host.lab.final import read_final
from shoal_host.lab.history import CONFLICT, History
from shoal_host.lab.history_checks import check
from shoal_host.lab.proxy import Direction, Proxy
from shoal_host.lab.recorder import OperationRecord
from shoal_host.lab.workload import Workload
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.lab import CountingRecorder, LyingStore, StubNode
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

TIMEOUT_S = 60


def operations(recorder):
    return [line.operation for line in recorder.lines if isinstance(line, OperationRecord)]


@asynccontextmanager
async def run_workload(path, count, *urls, clients=4, connected=0, wanted=bool):
    """Run at least `count` operations against `urls`, until `wanted(operations)` is true.

    Yields the nodes and the recorded operations.
    """
    async with aiohttp.ClientSession() as session:
        nodes = [StubNode(url, session, f"n{number}") for number, url in enumerate(urls, 1)]
        with CountingRecorder(path, count) as recorder:
            async with Workload(clients, 1, nodes, recorder, connected=connected) as workload:
                await asyncio.wait_for(recorder.enough.wait(), TIMEOUT_S)
                await eventually(lambda: wanted(operations(recorder)))
                workload.check()
        yield nodes, operations(recorder)


async def test_a_correct_node_has_no_violations(tmp_path) -> None:
    async with (
        running_node(tmp_path / "data") as node,
        run_workload(tmp_path / "h", 250, node.url, node.url) as (nodes, done),
    ):
        final, differences = await read_final(nodes)
    assert differences == []
    assert check(History(done, final)) == []
    assert {op.kind for op in done} == {"append", "read", "read_all"}
    assert {op.node for op in done} == {"n1", "n2"}
    assert any(op.error == CONFLICT for op in done)
    assert any(len(op.events) > 1 for op in done if op.kind == "append")
    acked = [event for op in done if op.kind == "append" and op.applied for event in op.events]
    assert sorted(acked, key=lambda event: event.position) == final


async def test_connected_clients_append_on_the_channel(tmp_path, monkeypatch) -> None:
    sent, send = [], AppendChannel.send
    monkeypatch.setattr(AppendChannel, "send", lambda *arguments: sent.append(1) or send(*arguments))
    async with (
        running_node(tmp_path / "data") as node,
        run_workload(tmp_path / "h", 150, node.url, connected=2) as (nodes, done),
    ):
        final, _ = await read_final(nodes)
    assert check(History(done, final)) == []
    assert len(sent) == len([op for op in done if not op.node]) > 20


@pytest.mark.parametrize(
    ("lie", "found"),
    [
        ("honest", None),
        ("lose", "is lost"),
        ("double", "is there 2 times"),
        ("alter", "is content"),
        ("stale", "which is older"),
        ("misplace", "by the ack of"),
    ],
)
async def test_a_faulty_store_is_detected(tmp_path, lie, found) -> None:
    async with LyingStore(lie).serve() as url, run_workload(tmp_path / "h", 200, url) as (nodes, done):
        final, _ = await read_final(nodes)
    violations = check(History(done, final))
    if found is None:
        assert violations == []
    else:
        assert any(found in violation for violation in violations), violations


async def test_an_append_without_a_response_is_unknown_and_may_be_retried(tmp_path) -> None:
    """Connections are dropped repeatedly, so some appends are stored but get no response."""
    out, back = Direction(), Direction()
    async with running_node(tmp_path / "data") as node:
        proxy = Proxy(*node.address, out, back)
        await proxy.start()
        dropping = asyncio.create_task(drop_repeatedly(proxy))
        try:
            urls = f"http://{proxy.address}", node.url
            async with run_workload(tmp_path / "h", 150, *urls, wanted=has_retry) as (nodes, done):
                dropping.cancel()
                final, _ = await read_final(nodes)
        finally:
            await proxy.close()
    unknown = [op for op in done if op.outcome == "unknown" and op.kind == "append"]
    assert unknown
    assert all(op.completed_us is None and op.error == "no-answer" for op in unknown)
    assert has_retry(done)
    assert check(History(done, final)) == []


def has_retry(done) -> bool:
    """Whether the operations in `done` include an append with an unknown outcome, and an event that was sent twice."""
    appends = [op for op in done if op.kind == "append"]
    sent = [event.event_id for op in appends for event in op.events]
    return any(op.outcome == "unknown" for op in appends) and len(sent) > len(set(sent))


async def drop_repeatedly(proxy) -> None:
    while True:
        await asyncio.sleep(0.02)  # Drop connections on a timer, at arbitrary points in the requests.
        proxy.drop()


async def test_what_could_not_be_sent_is_certainly_not_applied(tmp_path) -> None:
    async with run_workload(tmp_path / "h", 8, "http://127.0.0.1:9") as (_, done):
        assert {(op.outcome, op.error) for op in done} == {("not-applied", "not-connected")}


async def test_a_defect_of_the_lab_is_not_silent(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("shoal_host.lab.workload.content_of", None)
    async with LyingStore("honest").serve() as url:
        with pytest.raises(TypeError), CountingRecorder(tmp_path / "h", 1) as recorder:
            async with Workload(1, 1, [StubNode(url)], recorder) as workload:
                await asyncio.wait(workload._tasks, timeout=TIMEOUT_S)
                workload.check()


async def test_nodes_that_differ_are_reported_with_the_first_difference(tmp_path) -> None:
    one, other = LyingStore("honest"), LyingStore("honest")
    one.store("s", [{"event_type": "t", "event_id": "a", "data": {}}], lying=False)
    other.store("s", [{"event_type": "t", "event_id": "b", "data": {}}], lying=False)
    async with one.serve() as here, other.serve() as there, aiohttp.ClientSession() as session:
        final, (difference,) = await read_final(
            [StubNode(here, session), StubNode(there, session, node_id="n2")]
        )
    assert [event.event_id for event in final] == ["a"]
    assert "n1 and n2 differ from event 1 on" in difference


def test_content_is_the_same_however_it_is_written() -> None:
    assert content_of("t", {"a": 1, "b": [1.5]}) == content_of("t", {"b": [1.5], "a": 1})
    assert content_of("t", {"a": 1}) != content_of("t", {"a": 2})
    assert content_of("t", {}) != content_of("u", {})
