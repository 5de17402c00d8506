"""Tests that expensive reads are queued, do not block other reads, and stop when their clients disconnect."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import apsw
import pytest

from shoal.errors import Timeout, TooBusy
from shoal.node import node as node_module
from shoal.storage.engine.readers import HEAVY_READS
from shoal.storage.queries import queries
from shoal.store.common.read_limiter import ReadLimiter
from shoal.store.streams.streams import LocalStreams
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.nodes import commit, opened, small

pytestmark = pytest.mark.asyncio(loop_scope="module")
ENDLESS = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x+1 FROM c) SELECT count(*) FROM c"


class Endless:
    """Wraps a thread job that runs until it is interrupted. `began` and `ended` signal its start and end."""

    def __init__(self, work: Callable[..., object]) -> None:
        self._work = work
        self._loop = asyncio.get_running_loop()
        self.began, self.ended = asyncio.Event(), asyncio.Event()

    def __call__(self, *arguments: Any, **named: Any) -> None:
        self._loop.call_soon_threadsafe(self.began.set)
        try:
            self._work(*arguments, **named)
        finally:
            self._loop.call_soon_threadsafe(self.ended.set)


def endless_statement(connection: apsw.Connection, *_: object) -> None:
    connection.execute(ENDLESS).fetchall()


def endless_verification(*_: object, progress: Callable[[str, int], None], **__: object) -> None:
    while not threading.Event().wait(0.001):
        progress("events", 0)


async def request_and_disconnect(node: HttpNode, request: str, began: asyncio.Event, body: str = "") -> None:
    _, writer = await asyncio.open_connection(*node.address)
    head = f"{request} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    writer.write(f"{head}\r\n\r\n{body}".encode())
    await asyncio.wait_for(began.wait(), 10)
    writer.close()
    await writer.wait_closed()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("path", "query"),
    [
        ("/v1/series?stream=s&field=c", "series"),
        ("/v1/related?correlation_id=c", "related_rows"),
        ("/v1/streams?pattern=*x", "streams"),
        ("/v1/streams/s/aggregate", "covering_snapshot"),
    ],
)
async def test_a_disconnect_interrupts_the_sql_statement_and_appends_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, query: str
) -> None:
    async with running_node(tmp_path, {"timeout_ms": 30_000}) as node:
        await node.append("s", 1)
        endless = Endless(endless_statement)
        monkeypatch.setattr(queries, query, endless)
        await request_and_disconnect(node, f"GET {path}", endless.began)
        await asyncio.wait_for(endless.ended.wait(), 10)
        assert (await node.append("s", 2)).status == 201
        assert (await node.call("POST", "/v1/verify")).json["events"] == 2


async def test_a_verification_ends_when_its_client_disconnects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(tmp_path) as node:
        endless = Endless(endless_verification)
        with monkeypatch.context() as patched:
            patched.setattr(node_module, "verify_file", endless)
            await request_and_disconnect(node, "POST /v1/verify", endless.began)
            await asyncio.wait_for(endless.ended.wait(), 10)
        assert (await node.call("POST", "/v1/verify")).status == 200


async def test_a_write_continues_when_its_client_disconnects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, left, ended, delete = asyncio.Event(), asyncio.Event(), asyncio.Event(), LocalStreams.delete_within

    async def late(*arguments: Any, **named: Any) -> None:
        began.set()
        await left.wait()
        await delete(*arguments, **named)
        ended.set()

    monkeypatch.setattr(LocalStreams, "delete_within", late)
    async with running_node(tmp_path) as node:
        await node.append("s", 1)
        await request_and_disconnect(node, "DELETE /v1/streams/s", began)
        assert (await node.call("GET", "/v1/streams/s")).status == 200
        left.set()
        await asyncio.wait_for(ended.wait(), 10)
        assert (await node.call("GET", "/v1/streams/s")).status == 404


@pytest.mark.slow
async def test_slow_reads_do_not_block_plain_reads_and_large_pages_wait_and_stay_whole(
    tmp_path: Path,
) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("small", ANY_VERSION, [NewEvent("t", 1)])
        for _ in range(30):
            await store.streams.append("large", ANY_VERSION, [NewEvent("t", "x" * 50_000)])
        await commit(node)
        reader = store._context.reader
        slow = [asyncio.ensure_future(reader.run(endless_statement)) for _ in range(HEAVY_READS + 10)]
        large = asyncio.ensure_future(store.streams.read_page("large"))
        await asyncio.sleep(0)
        try:
            assert await store.streams.list_streams() == ["large", "small"]
            done, _ = await asyncio.wait([large, *slow], timeout=0.1, return_when=asyncio.FIRST_COMPLETED)
            assert not done
        finally:
            for each in slow:
                each.cancel()
            await asyncio.wait(slow)
        assert len((await large).events) == 30


async def test_the_read_queue_is_limited_in_length_and_time_and_leaks_no_slot() -> None:
    turns = ReadLimiter("scans", running=1, waiting=2, timeout_ms=500)

    async def scan() -> None:
        async with turns.take():
            pass

    async with turns.take():
        leaving, waiting = asyncio.create_task(scan()), asyncio.create_task(scan())
        await asyncio.sleep(0)
        with pytest.raises(TooBusy, match="2 scans are already waiting"):
            await scan()
        leaving.cancel()
        with pytest.raises(Timeout, match="busy for 500 ms"):
            await waiting
        later = asyncio.gather(scan(), scan())
        await asyncio.sleep(0)
    await later
