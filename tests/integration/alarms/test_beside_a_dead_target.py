"""Tests that the other targets of an alarm get everything while one target keeps failing."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from shoal.features.alarms.notify import outbox
from shoal.features.alarms.state import MAX_WAITING
from shoal.outbound import attempt
from shoal.types import timestamp
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.alarms import HOT, hurry, measure, set_alarm, shown, webhook
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.waiting import equal_to, eventually

MINUTE_US = 60_000_000


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpNode]:
    hurry(monkeypatch)
    monkeypatch.setattr(outbox, "SLOW_S", 0.5)
    monkeypatch.setattr(attempt, "TIMEOUT_S", 3_600)
    async with running_node(tmp_path) as made:
        yield made


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["closed", "hangs", 500, 400])
async def test_a_full_queue_of_one_target_keeps_nothing_from_the_others(
    node: HttpNode, fault: str | int
) -> None:
    async with AsyncExitStack() as stack:
        healthy = await stack.enter_async_context(webhook())
        if isinstance(fault, int):
            broken = await stack.enter_async_context(webhook())
            broken.status = fault
            url = broken.url
        elif fault == "hangs":
            url = f"http://127.0.0.1:{await stack.enter_async_context(tcp_server(lambda reader, _: reader.read()))}"
        else:
            url = "http://127.0.0.1:1"
        await set_alarm(node, "hot", HOT, url, healthy.url)
        ovens = MAX_WAITING // 2 + 5
        for number in range(ovens):
            await measure(node, f"oven-{number}", 31, 20)
            if number % 15 == 14:
                await eventually(lambda: len(healthy.attempts), equal_to(2 * number + 2))
        assert len({each["id"] for each in healthy.attempts}) == 2 * ovens
        await shown(node, "hot", "delivery_error")

        await measure(node, "cellar", 20)
        now_us = (await node.call("GET", "/v1/streams/cellar")).json["events"][0]["epoch_us"]
        backlog = [
            {
                "event_type": "read",
                "data": {"celsius": value},
                "occurred_at": timestamp(now_us - ago * MINUTE_US),
            }
            for value, ago in ((20, 300), (35, 290), (20, 280))
        ]
        await node.append("barn", *backlog, {"event_type": "read", "data": {"celsius": 20}})
        await eventually(
            lambda: [each["state"] for each in healthy.attempts[2 * ovens :]], equal_to(["past"])
        )
        findings = (await node.call("GET", "/v1/health")).json["findings"]
        assert "alarm-undelivered" in [each["kind"] for each in findings]
        await node.call("DELETE", "/v1/alarms/hot")
