"""How much the memory of an idle node grows under many large requests at once."""

from __future__ import annotations

import asyncio
import gzip
import io
import json
import re
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.processes.shoald import Shoald

pytestmark = pytest.mark.slow

JSON = {"Content-Type": "application/json"}
GZIP = JSON | {"Content-Encoding": "gzip"}
Request = tuple[str, str, bytes | None, dict[str, str]]


def events(count: int, data: Any) -> bytes:
    return json.dumps([{"event_type": "t", "data": data}] * count, separators=(",", ":")).encode()


def large_requests() -> list[Request]:
    text = "x" * 3_900_000
    copy = {"stream_id": "copy", "event_type": "t", "occurred_at": "2026-01-01T00:00:00Z", "data": text}
    copies = json.dumps({"events": [copy | {"event_id": str(number)} for number in range(4)]})
    lines = 'note text="\N{SNOWFLAKE}\N{PENGUIN}"\n' + f'log text="{text[:5000]}"\n' * 3000
    return [
        ("POST", "/v1/streams/s", events(4, text), JSON),
        ("POST", "/v1/streams/numbers", events(4, [0.5] * 880_000), JSON),
        ("POST", "/v1/streams/many", events(10_000, text[:1500]), JSON),
        ("POST", "/v1/copies", gzip.compress(copies.encode(), 1), GZIP),
        ("POST", "/write", gzip.compress(lines.encode(), 1), GZIP),
        ("GET", "/v1/streams/s", None, {}),
        ("GET", "/v1/events", None, {}),
    ]


async def until_accepted(session: aiohttp.ClientSession, request: Request) -> None:
    method, path, body, headers = request
    while True:
        data = None if body is None else io.BytesIO(body)
        async with session.request(method, path, data=data, headers=headers) as response:
            async for _ in response.content.iter_any():
                pass
        if response.status not in {429, 503}:
            assert response.ok, (path, response.status)
            return


def peak_bytes(pid: int) -> int:
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text("ascii"))
    assert found is not None
    return int(found[1]) * 1024


async def test_large_reads_and_writes_at_once_all_succeed_and_add_less_than_105_mb(tmp_path: Path) -> None:
    requests = await asyncio.to_thread(large_requests)
    node = Shoald(tmp_path / "data")
    await node.start()
    try:
        idle = await asyncio.to_thread(peak_bytes, node.pid)
        async with aiohttp.ClientSession(node.url) as session:
            await until_accepted(session, requests[0])
            await asyncio.gather(*(until_accepted(session, request) for request in requests * 2))
        assert await asyncio.to_thread(peak_bytes, node.pid) - idle < 105_000_000
    finally:
        await node.stop()


async def test_four_exports_of_large_events_at_once_add_less_than_80_mb(tmp_path: Path) -> None:
    append = "POST", "/v1/streams/s", await asyncio.to_thread(events, 1, "x" * 3_900_000), JSON
    for requests in ([append] * 12, [("GET", "/v1/export", None, {})] * 4):
        node = Shoald(tmp_path / "data")
        await node.start()
        try:
            idle = await asyncio.to_thread(peak_bytes, node.pid)
            async with aiohttp.ClientSession(node.url) as session:
                await asyncio.gather(*(until_accepted(session, request) for request in requests))
            peak = await asyncio.to_thread(peak_bytes, node.pid)
        finally:
            await node.stop()
    assert peak - idle < 80_000_000
