"""A webhook that records what it gets, and short ways to set and ask for alarms."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cluster_kit import PATIENCE_S
from http_board import Board, configured
from node_kit import opened

from shoal.alarms import probes
from shoal.alarms.notify import outbox
from shoal.alarms.rules import AlarmRule
from shoal.alarms.running_alarm import RunningAlarm
from shoal.alarms.store_alarms import StoreAlarms
from shoal.storage.dependencies import Means
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent

SECRET = "s3cret"
HOT = {"kind": "value", "field": "celsius", "above": 30}


class Hook:
    """Answers with `status`. `attempts` has the body of every request."""

    def __init__(self) -> None:
        self.url = ""
        self.status = 200
        self.attempts: list[Any] = []
        self._accepted: asyncio.Queue[Any] = asyncio.Queue()

    async def handle(self, request: web.BaseRequest) -> web.Response:
        assert request.path == f"/{SECRET}"
        self.attempts.append(body := await request.json())
        assert request.headers["Idempotency-Key"] == body["id"]
        if self.status == 200:
            self._accepted.put_nowait(body)
        return web.Response(status=self.status, reason=SECRET, text=SECRET, headers={"Location": self.url})

    async def next(self) -> str:
        """Wait for the next notification that is accepted, and return its text."""
        return (await asyncio.wait_for(self._accepted.get(), PATIENCE_S))["text"]


@asynccontextmanager
async def webhook(tls: ssl.SSLContext | None = None) -> AsyncIterator[Hook]:
    hook = Hook()
    server = RawTestServer(hook.handle)
    await server.start_server(ssl=tls, access_log=None)
    hook.url = str(server.make_url(f"/{SECRET}"))
    try:
        yield hook
    finally:
        await server.close()


def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have alarms look and retry many times a second."""
    monkeypatch.setattr(probes.Probe, "interval_s", 0.02)
    monkeypatch.setattr(outbox, "RETRY_FIRST_S", 0.02)


async def set_alarm(board: Board, name: str, condition: Any, *notify: str, for_ms: int = 0) -> Any:
    reply = await board.call(
        "PUT", f"/v1/alarms/{name}", {"condition": condition, "for_ms": for_ms, "notify": notify}
    )
    assert reply.status == 200, reply.body
    return reply.json


async def measure(board: Board, stream: str, *values: Any) -> None:
    reply = await board.append(
        stream, *({"event_type": "read", "data": {"celsius": value}} for value in values)
    )
    assert reply.status < 300, reply.body


async def shown(board: Board, name: str, field: str, *, empty: bool = False) -> Any:
    """Wait until a field of an alarm has something, or nothing, and return it."""
    async with asyncio.timeout(PATIENCE_S):
        while bool(value := (await board.call("GET", f"/v1/alarms/{name}")).json[field]) == empty:  # noqa: ASYNC110 - the board tells nobody
            await asyncio.sleep(0.01)
    return value


async def accept_from_now_on(board: Board, name: str, hook: Hook) -> None:
    """End the refusals of a webhook, and wait until the board has stored that everything is delivered."""
    await shown(board, name, "delivery_error")
    hook.status = 200
    await shown(board, name, "delivery_error", empty=True)


class Stepped:
    """The alarms of a node with a fake clock. They are evaluated only by `after`, and it stands for their boards."""

    def __init__(self, node: Any, clock: FakeClock) -> None:
        self.store, self.clock = node.store("main"), clock
        self.members = {"n1": True, "n2": True}
        self.alarms = StoreAlarms(self.store, self, clock, pytest.fail)

    def answering(self) -> dict[str, bool]:
        return self.members

    async def disk_percent(self, node_id: str) -> float | None:
        return 95 if self.members[node_id] else None

    async def set(self, condition: Any, for_s: float = 0, name: str = "a") -> Any:
        """Set an alarm whose notifications stay in its outbox, and return its view after the first check."""
        rule = {
            "condition": condition,
            "for_ms": round(for_s * 1000),
            "notify": [f"http://127.0.0.1/{SECRET}"],
        }
        await self.alarms.set(name, msgspec.convert(rule, AlarmRule))
        await self.alarms.get(name)._evaluate()
        return self.alarms.get(name).view()

    async def add(self, stream: str, value: Any, ago_s: float | None = None, kind: str = "read") -> None:
        at = None if ago_s is None else self.clock.wall().epoch_us - round(ago_s * 1e6)
        await self.store.streams.append(
            stream, ANY_VERSION, [NewEvent(kind, {"celsius": value}, occurred_at=at)]
        )

    async def after(self, seconds: float = 0) -> list[str]:
        """Evaluate all alarms now and after some time, and return the notifications that this has queued."""
        found = []
        for pause_s in (0, seconds):
            self.clock.advance(pause_s * 1000)
            for alarm in self.alarms._alarms.values():
                await alarm._evaluate()
                for notice in alarm.state.waiting_for(0):
                    found.append(f"{notice.state}: {notice.message}")
                    alarm.state.delivered(0, notice)
        await self.alarms._save_changes()
        return found


@asynccontextmanager
async def stepped(directory: Path, clock: FakeClock) -> AsyncIterator[Stepped]:
    async def idle(_: RunningAlarm) -> None:
        pass

    async with opened(configured(directory), Means(clock=clock)) as node:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(RunningAlarm, "run", idle)
            patch.setattr(RunningAlarm, "until_checked", idle)
            made = Stepped(node, clock)
            await made.alarms.start()
            yield made
            await made.alarms.close()
