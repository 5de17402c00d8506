"""`kill -9` of the real process under load: no acknowledged event is lost, and none is stored twice.

Writers of five kinds run at once over HTTP. A `Ledger` records what was acknowledged. After each
restart the whole store is read and compared with the ledger.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.processes.shoald import Shoald, all_events, by_stream
from tests.support.simulation.seeds import FIRST_SEED, in_soak

ROUNDS = in_soak(8)
Event = dict[str, Any]


@dataclass
class Ledger:
    """Records which events the test has sent, and which of those were acknowledged.

    Each event has a unique `key`. The events of one atomic append form a `group`.
    """

    acknowledged: set[str] = field(default_factory=set)
    unknown: set[str] = field(default_factory=set)
    groups: dict[str, int] = field(default_factory=dict)
    enough: asyncio.Event = field(default_factory=asyncio.Event)
    target: int = 0
    made: int = 0

    def events(self, group_size: int, *, own_ids: bool) -> list[Event]:
        """Return `group_size` new events, and record them as a group that is appended together."""
        self.made += 1
        group = f"g{self.made}"
        self.groups[group] = group_size
        events = []
        for at in range(group_size):
            key = f"{group}.{at}"
            event: Event = {"event_type": "written", "data": {"key": key, "group": group}}
            events.append(event | {"event_id": f"id-{key}"} if own_ids else event)
        return events

    def sent(self, events: list[Event]) -> None:
        """Record that the events are being sent, so that the store may or may not have them."""
        self.unknown.update(event["data"]["key"] for event in events)

    def acknowledge(self, events: list[Event]) -> None:
        """Record that the events must be in the store from now on."""
        keys = {event["data"]["key"] for event in events}
        self.unknown -= keys
        self.acknowledged |= keys
        if len(self.acknowledged) >= self.target:
            self.enough.set()

    def check(self, events: list[Event]) -> None:
        """Check that the store has each acknowledged event exactly once, and no partial or unsent appends."""
        for stream_id, stored in by_stream(events):
            assert [event["version"] for event in stored] == list(range(len(stored))), (
                f"{stream_id} has a gap in its versions"
            )
        counts = Counter(event["data"]["key"] for event in events)
        assert not self.acknowledged - counts.keys(), "acknowledged events are lost"
        assert not counts.keys() - self.acknowledged - self.unknown, "events that nobody sent"
        assert [key for key, count in counts.items() if count > 1] == [], "events are stored twice"
        sizes = Counter(event["data"]["group"] for event in events)
        assert {group: size for group, size in sizes.items() if size != self.groups[group]} == {}, (
            "partial appends"
        )


@dataclass
class Client:
    """Appends to the node. After a broken connection, the outcome of an append is unknown."""

    session: aiohttp.ClientSession
    url: str
    ledger: Ledger

    async def post(self, path: str, body: Any, events: list[Event]) -> tuple[int, Event]:
        """Append and return the status and the body, or (0, {}) if the node does not respond or is shutting down."""
        self.ledger.sent(events)
        try:
            async with self.session.post(f"{self.url}/v1/{path}", json=body) as response:
                status, document = response.status, await response.json(content_type=None)
        except (aiohttp.ClientError, OSError):
            return 0, {}
        if status in (200, 201):
            self.ledger.acknowledge(events)
        return (0, {}) if status == 503 else (status, document)


Writer = Callable[[Client, int], Awaitable[None]]


async def one_by_one(client: Client, number: int) -> None:
    """Append single events with client-chosen ids."""
    while True:
        events = client.ledger.events(1, own_ids=True)
        if (await client.post(f"streams/single-{number}", events, events))[0] == 0:
            return


async def in_batches(client: Client, number: int) -> None:
    """Append batches with client-chosen ids and an exact expected version."""
    path, version, size = f"streams/batch-{number}", -2, 7
    while True:
        events = client.ledger.events(size, own_ids=True)
        status, document = await client.post(path, {"expected_version": version, "events": events}, events)
        if status == 0:
            return
        assert status == 201, document
        assert version == -2 or document["first_version"] == version + 1
        version = document["version"]


async def without_ids(client: Client, number: int) -> None:
    """Append events without ids, so that the node generates them, to a stream that several writers share."""
    while True:
        events = client.ledger.events(1 + number % 3, own_ids=False)
        if (await client.post("streams/shared", events, events))[0] == 0:
            return


async def over_two_streams(client: Client, number: int) -> None:
    """Append to two streams atomically."""
    while True:
        events = client.ledger.events(4, own_ids=True)
        writes = [
            {"stream_id": f"left-{number}", "expected_version": -2, "events": events[:2]},
            {"stream_id": f"right-{number}", "expected_version": -2, "events": events[2:]},
        ]
        if (await client.post("append", {"writes": writes}, events))[0] == 0:
            return


async def in_competition(client: Client, number: int) -> None:
    """Compete with other writers for the next version of one stream, and retry after a conflict."""
    version = -1
    while True:
        events = client.ledger.events(1, own_ids=False)
        body = {"expected_version": version, "events": events}
        status, document = await client.post("streams/contested", body, events)
        if status == 0:
            return
        if status == 409:
            client.ledger.unknown.discard(events[0]["data"]["key"])  # refused: must never appear
            version = document["actual_version"]
        else:
            version = document["version"]


WRITERS: tuple[Writer, ...] = (
    *(one_by_one, one_by_one, one_by_one),
    *(in_batches, in_batches),
    *(without_ids, without_ids, without_ids),
    *(over_two_streams, over_two_streams),
    *(in_competition, in_competition, in_competition),
)


@asynccontextmanager
async def under_load(node: Shoald, ledger: Ledger) -> AsyncIterator[None]:
    """Run all writers until the node stops. Enter the `with` body once enough events are acknowledged."""
    ledger.enough.clear()
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        client = Client(session, node.url, ledger)
        writers = [asyncio.create_task(write(client, number)) for number, write in enumerate(WRITERS)]
        enough = asyncio.create_task(ledger.enough.wait())
        await asyncio.wait((*writers, enough), timeout=30, return_when=asyncio.FIRST_COMPLETED)
        enough.cancel()
        failed = [writer.exception() for writer in writers if writer.done()]
        assert not failed, f"{failed}\n{node.log}"
        yield
        await asyncio.wait_for(asyncio.gather(*writers), 30)


async def read_and_check(node: Shoald, ledger: Ledger) -> list[Event]:
    """Read all events, check them against the ledger, and return them."""
    async with aiohttp.ClientSession() as session:
        events = await all_events(session, node.url)
    ledger.check(events)
    return events


async def check_versions_after_restart(node: Shoald, ledger: Ledger) -> None:
    """Check that the very first requests after a restart see the existing streams at their correct versions."""
    async with aiohttp.ClientSession() as session:
        for stream_id in ("batch-3", "shared", "contested"):
            async with session.head(f"{node.url}/v1/streams/{stream_id}") as response:
                version = int(response.headers["ETag"].strip('"'))
            body = {"expected_version": -1, "events": ledger.events(1, own_ids=False)}
            async with session.post(f"{node.url}/v1/streams/{stream_id}", json=body) as response:
                problem = await response.json(content_type=None)
                assert (response.status, problem["code"]) == (409, "wrong-expected-version")
            params = {"direction": "backward", "limit": "1"}
            async with session.get(f"{node.url}/v1/streams/{stream_id}", params=params) as response:
                page = await response.json()
            assert problem["actual_version"] == version == page["version"] == page["events"][0]["version"]
            assert version >= 0


async def retry_unacknowledged(node: Shoald, ledger: Ledger) -> None:
    """Resend unacknowledged batches with the same ids. Each is stored, or recognised as a duplicate."""
    stored = {event["data"]["key"]: event for event in await read_and_check(node, ledger)}
    open_groups = {key.split(".")[0] for key in ledger.unknown}
    async with aiohttp.ClientSession() as session:
        client = Client(session, node.url, ledger)
        for group in sorted(open_groups):
            if ledger.groups[group] != 7:  # only the seven-event batches have client-chosen ids
                continue
            keys = [f"{group}.{at}" for at in range(7)]
            stream_id = stored[keys[0]]["stream_id"] if keys[0] in stored else "batch-3"
            events: list[Event] = [
                {"event_type": "written", "data": {"key": key, "group": group}, "event_id": f"id-{key}"}
                for key in keys
            ]
            status, document = await client.post(f"streams/{stream_id}", events, events)
            assert status == (200 if keys[0] in stored else 201), document


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Shoald]:
    node = Shoald(tmp_path / "data")
    yield node
    await node.close()


async def test_a_kill_under_load_loses_and_duplicates_nothing(node: Shoald) -> None:
    ledger, rng = Ledger(), random.Random(FIRST_SEED + 9)
    for _ in range(ROUNDS):
        await node.start()
        if ledger.acknowledged:
            await check_versions_after_restart(node, ledger)
            await retry_unacknowledged(node, ledger)
        ledger.target = len(ledger.acknowledged) + rng.randrange(150, 900)
        async with under_load(node, ledger):
            await node.kill9()
    await node.start()
    await check_versions_after_restart(node, ledger)
    await retry_unacknowledged(node, ledger)
    events = await read_and_check(node, ledger)
    assert len(events) > ROUNDS * 150


@pytest.mark.slow
async def test_kill_while_recovering_changes_nothing(node: Shoald) -> None:
    """The node is killed under load, and then three more times while it starts up."""
    ledger = Ledger(target=2_000)
    await node.start()
    async with under_load(node, ledger):
        await node.kill9()
    for _ in range(3):
        size = len(node.log)
        await node.launch()
        os.sched_yield()
        await node.kill9()
        assert "Traceback" not in node.log[size:]
    await node.start()
    await check_versions_after_restart(node, ledger)
    await read_and_check(node, ledger)


@pytest.mark.slow
async def test_sigterm_under_load_ends_with_0_and_loses_nothing(node: Shoald) -> None:
    ledger = Ledger(target=500)
    await node.start()
    async with under_load(node, ledger):
        assert await node.stop() == 0
    assert "Traceback" not in node.log
    await node.start()
    await read_and_check(node, ledger)


@pytest.mark.slow
async def test_a_second_process_on_the_same_directory_is_refused(node: Shoald) -> None:
    await node.start()
    second = Shoald(node.data_dir)
    try:
        await second.launch()
        assert await asyncio.wait_for(second.ended(), 20) == 2
        lines = second.log.splitlines()
        assert len(lines) <= 3
        assert str(node.data_dir) in second.log
        assert "in use" in second.log
    finally:
        await second.close()
    await node.stop()


# --- damaged files


def segments(node: Shoald) -> list[Path]:
    """The journal's files, oldest first."""
    return sorted((node.data_dir / "journal").glob("*.seg"))


def used_bytes(segment: Path) -> int:
    """Return the offset at which the preallocated zeros begin."""
    return len(segment.read_bytes().rstrip(b"\0"))


def change(path: Path, offset: int, data: bytes) -> None:
    """Overwrite bytes in place."""
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


async def killed_after_load(node: Shoald) -> Ledger:
    """Kill the node under load, and return the clients' record of their appends.

    At that point, the node's journal still contains every event.
    """
    ledger = Ledger(target=1_000)
    await node.start()
    async with under_load(node, ledger):
        await node.kill9()
    return ledger


@pytest.mark.slow
async def test_a_torn_journal_tail_is_truncated_and_logged(node: Shoald) -> None:
    ledger = await killed_after_load(node)
    segment = segments(node)[-1]
    end = -(-used_bytes(segment) // 8) * 8
    change(segment, end, b"SREC" + random.Random(1).randbytes(333))
    await node.start()
    assert "cut off" in node.log
    await check_versions_after_restart(node, ledger)
    await read_and_check(node, ledger)
    assert await node.stop() == 0


@pytest.mark.slow_sampled
@pytest.mark.parametrize("where", [0.3, 0.9])
async def test_a_flipped_journal_byte_stops_the_start_and_names_the_file(node: Shoald, where: float) -> None:
    await killed_after_load(node)
    segment = segments(node)[-1]
    offset = 4096 + int((used_bytes(segment) - 4096) * where)
    change(segment, offset, bytes([segment.read_bytes()[offset] ^ 0x10]))
    before = len(node.log)
    await node.launch()
    assert await asyncio.wait_for(node.ended(), 30) not in (0, None)
    output = node.log[before:]
    assert str(segment) in output
    assert "damaged" in output
    assert "Traceback" not in output
    assert len(output.splitlines()) <= 3


def database(node: Shoald) -> Path:
    """The SQLite file of the store `main`."""
    root = node.data_dir / "db"
    (path,) = (root / (root / "CURRENT").read_text().strip()).glob("main-*.db")
    return path


@pytest.mark.slow_sampled
@pytest.mark.parametrize("damage", ["header", "pages", "cut"])
async def test_a_corrupt_database_is_quarantined_and_rebuilt(node: Shoald, damage: str) -> None:
    ledger = Ledger(target=800)
    await node.start()
    async with under_load(node, ledger):
        assert await node.stop() == 0
    path = database(node)
    size = path.stat().st_size
    if damage == "header":
        change(path, 0, b"not a database at all")
    elif damage == "pages":
        for offset in range(4096, size, 8192):
            change(path, offset, random.Random(offset).randbytes(4096))
    else:
        os.truncate(path, size // 2)
    await node.start()
    assert "rebuilt" in node.log
    await check_versions_after_restart(node, ledger)
    await read_and_check(node, ledger)
    kept = [found for found in (node.data_dir / "db").iterdir() if found.name.startswith("quarantine")]
    assert len(kept) == 1
    assert await node.stop() == 0
