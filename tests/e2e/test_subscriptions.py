"""Tests that killing consumers or the node never skips an acknowledged event.

A subscription's checkpoint must never pass an unprocessed event. Each consumer is a `shoal subscribe --json` process
that writes an event to its output file before acking it. The files therefore show what was processed before each ack.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import shlex
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.processes.shoald import Shoald, all_events, by_stream, clean_environ
from tests.support.simulation.seeds import FIRST_SEED, in_soak, quick_first
from tests.support.waiting import at_least, equal_to, eventually

SHOAL = (sys.executable, "-m", "shoal_host.cli")
PATIENCE_S = 30
ROUNDS = in_soak(8)
STREAMS = ("attic", "cellar", "hall")
# The timeouts are short, so a killed consumer is noticed quickly. The retry limit is high, so kills never cause an
# event to be parked.
OPTIONS = {
    "ack_timeout_ms": 1_000,
    "consumer_timeout_ms": 200,
    "max_retries": 1_000,
    "backoff_ms": [],
    "ordered": True,
}
Event = dict[str, Any]


def _stored(event: Event) -> Event:
    """Return the stored fields of an event, without the delivery fields and the optional `clock_time`."""
    return {name: value for name, value in event.items() if name not in {"lease", "attempt", "clock_time"}}


@dataclass
class Session:
    """One run of a consumer process, and its output."""

    process: Process
    out: Path
    err: Path
    _offset: int = 0
    _events: list[Event] = field(default_factory=list)

    def events(self) -> list[Event]:
        """Return the events printed so far, ignoring a last line that is incomplete.

        Killing the process can truncate the last line. The event on that line has not been acked.
        """
        with self.out.open("rb") as file:
            file.seek(self._offset)
            whole, newline, _ = file.read().rpartition(b"\n")
        self._events += map(json.loads, whole.splitlines())
        self._offset += len(whole + newline)
        return self._events

    async def end(self, number: signal.Signals) -> int:
        """Send a signal and return the exit code."""
        os.kill(self.process.pid, number)
        return await asyncio.wait_for(self.process.wait(), PATIENCE_S)


class Consumers:
    """Starts successive consumer processes for the subscription `sub`, and checks what they received."""

    def __init__(self, url: str, directory: Path) -> None:
        self.sessions: list[Session] = []
        self._url = url
        self._directory = directory

    async def start(self) -> Session:
        number = len(self.sessions)
        out, err = (self._directory / f"session-{number}.{kind}" for kind in ("out", "err"))
        with out.open("wb") as to_out, err.open("wb") as to_err:
            process = await asyncio.create_subprocess_exec(
                *(*SHOAL, "subscribe", "sub", "--json", "--url", self._url),
                stdout=to_out,
                stderr=to_err,
                env=clean_environ(),
            )
        self.sessions.append(Session(process, out, err))
        return self.sessions[-1]

    def seen(self) -> set[int]:
        """Return the positions of all events that any consumer has written."""
        return {event["position"] for session in self.sessions for event in session.events()}

    def check(self, stored: list[Event]) -> None:
        """Compare the delivered events with the stored events."""
        wanted = {event["position"]: _stored(event) for event in stored if event["event_type"] == "wanted"}
        before: set[int] = set()
        for session in self.sessions:
            assert not session.err.read_text()
            for event in session.events():
                assert _stored(event) == wanted.get(event["position"]), "unwanted or altered event"
            first = [event for event in session.events() if event["position"] not in before]
            _check_order(first)
            before |= {event["position"] for event in first}

    async def close(self) -> None:
        """Kill the consumers that are still running."""
        for session in self.sessions:
            if session.process.returncode is None:
                session.process.kill()
                await session.process.wait()


def _check_order(events: list[Event]) -> None:
    for stream_id, of_stream in by_stream(events):
        versions = list(dict.fromkeys(event["version"] for event in of_stream))
        assert versions == sorted(versions), f"{stream_id} came out of order"


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Shoald]:
    node = Shoald(tmp_path / "data")
    await node.start()
    yield node
    await node.close()


@pytest.fixture
async def session() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession() as session:
        yield session


@pytest.fixture
async def consumers(node: Shoald, session: aiohttp.ClientSession, tmp_path: Path) -> AsyncIterator[Consumers]:
    """Create a subscription to the event type `wanted`, and yield its consumers."""
    definition = {"type": "event_type", "selector": "wanted", **OPTIONS}
    async with session.put(f"{node.url}/v1/subscriptions/sub", json=definition) as response:
        assert response.status == 201, await response.text()
    consumers = Consumers(node.url, tmp_path)
    yield consumers
    await consumers.close()


async def stats(session: aiohttp.ClientSession, node: Shoald) -> Event:
    async with session.get(f"{node.url}/v1/subscriptions/sub/stats") as response:
        document: Event = await response.json()
        assert response.status == 200, document
        return document


async def append(session: aiohttp.ClientSession, node: Shoald, stream_id: str, events: list[Event]) -> None:
    async with session.post(f"{node.url}/v1/streams/{stream_id}", json={"events": events}) as response:
        assert response.status == 201, await response.text()


async def check_checkpoint(session: aiohttp.ClientSession, node: Shoald, consumers: Consumers) -> int:
    """Check that every matching event up to the checkpoint was processed, and return the checkpoint."""
    checkpoint: int = (await stats(session, node))["checkpoint"]
    settled = {
        event["position"]
        for event in await all_events(session, node.url)
        if event["event_type"] == "wanted" and event["position"] <= checkpoint
    }
    assert settled <= consumers.seen(), "the checkpoint is ahead of what was processed"
    return checkpoint


async def check_end(session: aiohttp.ClientSession, node: Shoald, consumers: Consumers) -> list[Event]:
    """Wait for all deliveries, stop the last consumer with Ctrl-C, and check that every event is acked."""
    stored = await all_events(session, node.url)
    wanted = {event["position"] for event in stored if event["event_type"] == "wanted"}
    await eventually(lambda: wanted <= consumers.seen())
    assert await consumers.sessions[-1].end(signal.SIGINT) == 130
    consumers.check(stored)
    now = await stats(session, node)
    assert (now["checkpoint"] >= max(wanted), now["in_flight"], now["parked"]) == (True, 0, 0)
    return stored


def an_event(number: int) -> Event:
    """Return an event. Its type is `other` if `number` is a multiple of 3, and `wanted` otherwise."""
    return {"event_type": "wanted" if number % 3 else "other", "data": {"n": number}}


# --- the consumer is killed


@pytest.mark.slow
async def test_consumers_killed_in_the_middle_miss_nothing(
    node: Shoald, session: aiohttp.ClientSession, consumers: Consumers
) -> None:
    rng = random.Random(FIRST_SEED + 5)
    for at in range(30):
        await append(session, node, STREAMS[at % 3], [an_event(300 * at + n) for n in range(300)])
    checkpoint = 0
    for _ in range(ROUNDS):
        enough = len(consumers.seen()) + rng.randrange(1, 400)
        consumer = await consumers.start()
        await eventually(lambda: len(consumers.seen()), at_least(enough))
        assert await consumer.end(signal.SIGKILL) == -signal.SIGKILL
        reached = await check_checkpoint(session, node, consumers)
        assert reached >= checkpoint
        checkpoint = reached
    assert 0 < checkpoint < 9_000, "the consumers must be killed before they finish"
    await consumers.start()
    await check_end(session, node, consumers)


async def test_a_killed_consumer_is_replaced_immediately(
    node: Shoald, session: aiohttp.ClientSession, consumers: Consumers
) -> None:
    """The timeouts are set to an hour, so the node must detect the consumer's death without waiting for them."""
    async with session.patch(
        f"{node.url}/v1/subscriptions/sub",
        json={"consumer_timeout_ms": 3_600_000, "ack_timeout_ms": 3_600_000},
    ) as response:
        assert response.status == 200, await response.text()
    await append(session, node, "hall", [an_event(1)])
    first = await consumers.start()
    await eventually(first.events)
    second = await consumers.start()
    await eventually(lambda: stats(session, node), lambda found: len(found["consumers"]) >= 2)
    await append(session, node, "hall", [an_event(2)])
    await eventually(lambda: len(first.events()), equal_to(2))
    assert await first.end(signal.SIGKILL) == -signal.SIGKILL
    await append(session, node, "hall", [an_event(4)])
    await eventually(lambda: bool(second.events()) and second.events()[-1]["data"] == {"n": 4})


# --- the node is killed


@dataclass
class Writers:
    """One writer per stream. The writers continue across restarts of the node until `stop` is set."""

    url: str
    acknowledged: set[str] = field(default_factory=set)
    stop: bool = False

    async def write(self, session: aiohttp.ClientSession, stream_id: str) -> None:
        for n in count():
            if self.stop:
                return
            event = an_event(n) | {"event_id": f"{stream_id}-{n}"}
            await self._append(session, stream_id, event)
            self.acknowledged.add(event["event_id"])

    async def _append(self, session: aiohttp.ClientSession, stream_id: str, event: Event) -> None:
        """Retry until the append is acknowledged. The event's id prevents a duplicate."""

        async def post() -> int:
            async with session.post(
                f"{self.url}/v1/streams/{stream_id}", json={"events": [event]}
            ) as response:
                assert response.status in {200, 201, 503}, await response.text()
                return response.status

        await eventually(post, lambda status: status != 503, ignoring=(aiohttp.ClientError, OSError))


@pytest.mark.slow
async def test_a_node_killed_under_load_keeps_confirmed_acks_and_delivers_every_event(
    node: Shoald, session: aiohttp.ClientSession, consumers: Consumers
) -> None:
    writers, rng = Writers(node.url), random.Random(FIRST_SEED + 6)
    writing = [asyncio.create_task(writers.write(session, stream_id)) for stream_id in STREAMS]
    await consumers.start()
    for _ in range(ROUNDS):
        written = len(writers.acknowledged) + rng.randrange(50, 300)
        seen = len(consumers.seen()) + rng.randrange(50, 300)
        await eventually(
            lambda: (
                (len(writers.acknowledged) >= written and len(consumers.seen()) >= seen)  # noqa: B023
                or any(task.done() for task in writing)
            )
        )
        confirmed = (await stats(session, node))["checkpoint"]
        await node.kill9()
        await node.start()
        assert await check_checkpoint(session, node, consumers) >= confirmed > 0
    writers.stop = True
    await asyncio.gather(*writing)
    stored = await check_end(session, node, consumers)
    ids = [event["event_id"] for event in stored]
    assert (set(ids), len(ids)) == (writers.acknowledged, len(writers.acknowledged))
    assert len(consumers.sessions) == 1, "one consumer must survive all restarts"


# --- the consumer exits or loses its connection


NEVER_ACKNOWLEDGES = """
import asyncio
from shoal.store.consumer.consumer import PullingConsumer
from shoal_host.cli import main

PullingConsumer.ack = lambda *_: asyncio.sleep(0)
main()
"""
"""The command line, changed so that it still holds the leases of the events that it has shown."""


async def subscribing(
    node: Shoald, *arguments: str, shoal: Sequence[str] = SHOAL
) -> tuple[Process, asyncio.StreamReader]:
    """Start `shoal subscribe sub`, and return the process and its standard output."""
    process = await asyncio.create_subprocess_exec(
        *(*shoal, "subscribe", "sub", *arguments, "--url", node.url),
        stdout=PIPE,
        stderr=PIPE,
        env=clean_environ(),
    )
    assert process.stdout is not None
    return process, process.stdout


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), quick_first([(signal.SIGINT, 130), (signal.SIGTERM, 0)]))
async def test_ctrl_c_and_sigterm_release_leased_events(
    node: Shoald, session: aiohttp.ClientSession, number: signal.Signals, code: int
) -> None:
    await append(session, node, "hall", [an_event(n) for n in range(3)])
    process, printed = await subscribing(node, "hall", shoal=(sys.executable, "-c", NEVER_ACKNOWLEDGES))
    for _ in range(3):
        await asyncio.wait_for(printed.readline(), PATIENCE_S)
    assert (await stats(session, node))["in_flight"] == 3
    os.kill(process.pid, number)
    out, err = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert (process.returncode, out, err) == (code, b"", SETTLING_NOTE)
    now = await stats(session, node)
    assert (now["in_flight"], now["consumers"], now["checkpoint"]) == (0, [], 0)


SETTLING_NOTE = b"shoal: shown events are acknowledged; to only view them, use shoal subscription watch sub\n"


@pytest.mark.slow
async def test_the_consumer_reports_a_lost_connection_and_reconnects(
    node: Shoald, session: aiohttp.ClientSession
) -> None:
    await append(session, node, "hall", [an_event(0)])
    process, printed = await subscribing(node, "--all", "--count", "2")
    assert process.stderr is not None
    await asyncio.wait_for(printed.readline(), PATIENCE_S)
    await until_acknowledged(session, node)
    assert await asyncio.wait_for(process.stderr.readline(), PATIENCE_S) == SETTLING_NOTE
    await node.kill9()
    lost = await asyncio.wait_for(process.stderr.readline(), PATIENCE_S)
    assert lost.startswith(b"shoal: lost the connection to the node, waiting for it: ")
    await node.start()
    await append(session, node, "hall", [an_event(1)])
    out, err = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert (process.returncode, b"hall@1" in out) == (0, True)
    assert err == b"shoal: reconnected to the node, nothing was missed\n"


async def until_acknowledged(session: aiohttp.ClientSession, node: Shoald) -> None:
    """Wait until the node has recorded the ack of the delivered event."""
    await eventually(lambda: stats(session, node), lambda found: found["checkpoint"] != 0)


@pytest.mark.slow
async def test_a_closed_pipe_ends_the_consumer_quietly(node: Shoald, session: aiohttp.ClientSession) -> None:
    await append(session, node, "hall", [{"event_type": "wanted", "data": "x" * 4_000}] * 200)
    command = f"{shlex.join(SHOAL)} subscribe sub hall --url {node.url} | head -n 1; exit ${{PIPESTATUS[0]}}"
    process = await asyncio.create_subprocess_exec(
        "bash", "-c", command, stdout=PIPE, stderr=PIPE, env=clean_environ()
    )
    out, err = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert (process.returncode, out.count(b"\n"), err) == (0, 1, SETTLING_NOTE)
    now = await stats(session, node)
    assert (now["checkpoint"], now["in_flight"]) == (1, 0)
