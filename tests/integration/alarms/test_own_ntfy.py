"""An ntfy server is recognised by its response, and no other response changes the outcome."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from shoal.features.alarms.notify.sending import deliver
from shoal.features.alarms.views import Notification

NOTE = Notification("a", "firing", "oven", "31", "2027-01-01T00:00:00Z", "main", "hot", "Fires.", "hot: 31")
PUBLISHED = json.dumps(
    {"id": "a1", "time": 1, "expires": 2, "event": "message", "topic": "t", "message": "x"}
)


@pytest.mark.parametrize(
    ("query", "status", "body", "is_ntfy"),
    [
        ("", 200, PUBLISHED + "\n", True),
        ("", 429, '{"code":42901,"http":429,"error":"limit reached"}\n', True),
        ("?up=1", 200, PUBLISHED, False),
        ("", 200, '{"id":"a1","time":1,"event":"message"}', False),
        ("", 429, '{"code":7,"http":429,"error":"limit reached"}', False),
        pytest.param("", 200, "[" * 300_000, False, id="huge"),
        pytest.param("", 200, None, False, marks=pytest.mark.slow),
    ],
)
async def test_only_ntfy_is_taken_for_ntfy(query, status, body, is_ntfy):
    async def handle(request):
        response = web.StreamResponse(status=status, headers={"Content-Type": "application/json"})
        await response.prepare(request)
        await (asyncio.Event().wait() if body is None else response.write(body.encode()))
        return response

    async with RawTestServer(handle) as server:
        outcome = await deliver(f"{server.make_url('/t')}{query}", NOTE, frozenset())
    assert (outcome.status, outcome.is_ntfy) == ("delivered" if status == 200 else "failed", is_ntfy)


@pytest.mark.slow
def test_no_protocol_is_loaded_before_it_is_needed():
    code = "import sys, shoal.features.alarms.notify.heartbeat; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout.split()
    assert not {b"mail", b"mqtt", b"webhook"} & {each.rpartition(b".notify.")[2] for each in loaded}
