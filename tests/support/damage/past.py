"""Gives a single node a past, and records what happened at which log entry.

The seed determines every byte, because the damage that a seed draws depends on the content of the files.
"""

from __future__ import annotations

import asyncio
import io
import struct
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

import pytest

from shoal.config import Config
from shoal.features.alarms.rules import AlarmRule, ValueCondition
from shoal.features.alarms.store_alarms import StoreAlarms
from shoal.model.machine.commands import ChangeTokens
from shoal.model.machine.shared_tokens import merge
from shoal.model.time.corrections import Correction
from shoal.node.node import Dependencies, Node
from shoal.security.token_record import TokenRecord, save_record
from shoal.security.tokens import Token, TokenFile, make_token
from shoal.storage.disk.files import RealFiles
from shoal.storage.transfer.backup_file import BackupFile
from shoal.store.local import LocalStore
from shoal.store.transfer.export_file import Reader, Writer
from shoal.store.transfer.exporting import Export
from shoal.store.transfer.importing import Import
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, Event, EventFilter, NewEvent, StreamWrite
from tests.support.damage.contents import Contents, contents_of, events_of, others_of
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.nodes import commit, inline, opened, settle, small
from tests.support.simulation.sim_loop import SimLoop, virtual_time

Image = dict[str, bytes]
"""The files of a data directory, by their relative paths."""

ERAS: Final = 5
_STEP_S: Final = 0.005
"""The simulated time between two log entries, in which the timers of the vacuum come due."""
_SENSORS: Final = ("kitchen", "garden", "cellar", "küche ☃")
_TYPES: Final = ("measured", "measured", "calibrated", "opened", "$lost")


@dataclass
class Life:
    """An event, the log entries that appended and deleted it, and the version that its append expected."""

    event: Event
    born: int
    died: int | None = None
    expected: int = ANY_VERSION


@dataclass
class Past:
    """A stopped or killed node, and the truth about it.

    - `earlier` has older states of the files, from which stale pages are taken.
    - `lives` has every event that each store ever had, by position, and `ever` every value of everything else.
    - `backups` has a full backup from the middle of the past and an incremental one from its end, each with its entry.
    """

    killed: bool
    shares_tokens: bool
    files: Image = field(default_factory=dict)
    earlier: list[Image] = field(default_factory=list)
    last_index: int = 0
    stores: dict[str, Contents] = field(default_factory=dict)
    lives: dict[str, dict[int, Life]] = field(default_factory=lambda: defaultdict(dict))
    ever: dict[tuple[Any, ...], list[Any]] = field(default_factory=lambda: defaultdict(list))
    backups: list[tuple[BackupFile, int]] = field(default_factory=list)
    valid_tokens: list[Token] = field(default_factory=list)
    revoked_tokens: list[Token] = field(default_factory=list)
    node_id: str = ""


def config_of(data_dir: Path) -> Config:
    """Return the configuration of the node, whose journal has small segments."""
    return small(data_dir)


def image_of(directory: Path) -> Image:
    """Return the files of a directory, without those that mean nothing once the node has stopped."""
    paths = (path for path in sorted(directory.rglob("*")) if path.is_file())
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in paths
        if not path.name.endswith(("-shm", "LOCK"))
    }


def write_image(image: Image, directory: Path) -> None:
    for name, content in image.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def live(seed: int, home: Path) -> Past:
    """Return a past. Odd seeds end with a kill, and half of all seeds share their tokens as a card does."""
    past = Past(killed=seed % 2 == 1, shares_tokens=seed % 4 < 2)
    loop = SimLoop(Random(seed))
    with virtual_time(loop), asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(_Years(past, Random(seed), home).run())
    assert loop.errors == []
    salts: dict[bytes, bytes] = defaultdict(partial(Random(seed).randbytes, 8))
    for image in (*past.earlier, past.files):
        image.update({name: _with_salts(log, salts) for name, log in image.items() if log and "-wal" in name})
    assert "journal/0000000000000001.seg" not in past.files, "the journal could rebuild everything"
    return past


def _with_salts(log: bytes, salts: dict[bytes, bytes]) -> bytes:
    """Replace the salts that SQLite has drawn for a write-ahead log, and the checksums that depend on them."""
    words, frame_bytes = ">II" if log[3] & 1 else "<II", 24 + int.from_bytes(log[8:12])
    first = second = 0

    def checksum(data: bytes) -> bytes:
        nonlocal first, second
        for even, odd in struct.iter_unpack(words, data):
            first = (first + even + second) % 2**32
            second = (second + odd + first) % 2**32
        return struct.pack(">II", first, second)

    header = log[:16] + salts[log[16:24]]
    parts = [header, checksum(header)]
    for at in range(32, len(log), frame_bytes):
        numbers, page = log[at : at + 8], log[at + 24 : at + frame_bytes]
        parts += [numbers, salts[log[at + 8 : at + 16]], checksum(numbers + page), page]
    return b"".join(parts)


class _SteadyDisk(RealFiles):
    """The node records its free space in a file."""

    def free_bytes(self, _path: Path) -> int:
        return 2**36


class _Years:
    node: Node

    def __init__(self, past: Past, random: Random, home: Path) -> None:
        self.past, self.random, self.home = past, random, home
        self.data_dir = home / "data"
        self.clock = FakeClock()
        self.appends = 0

    @property
    def main(self) -> LocalStore:
        return self.node.store("main")

    async def run(self) -> None:
        past = self.past
        dependencies = Dependencies(
            clock=self.clock, files=_SteadyDisk(), workers=inline, entropy=self.random.randbytes
        )
        for era, story in enumerate((self.found, self.grow, self.forget, self.grow_old, self.end)):
            async with opened(config_of(self.data_dir), dependencies) as self.node:
                await story()
                if era == ERAS - 1:
                    await self.finish()
            if era < ERAS - 1:
                past.earlier.append(image_of(self.data_dir))
        if not past.killed:
            past.files = image_of(self.data_dir)

    async def do(self, step: Awaitable[Any], *, removes: bool = False) -> None:
        """Await one log entry's worth of change, and note which events it added or removed."""
        await step
        await settle(self.node)
        await asyncio.sleep(_STEP_S)
        self.clock.advance(self.random.randrange(1, 60_000))
        index = self.past.last_index = self.node._journal.last_index
        for name, store in self.node.stores.items():
            lives = self.past.lives[name]
            found = await events_of(store, 0 if removes else max(lives, default=0))
            for position, event in found.items():
                lives.setdefault(position, Life(event, index))
            for position, life in lives.items() if removes else ():
                if position not in found and life.died is None:
                    life.died = index
            for key, value in (await others_of(store)).items():
                if value not in self.past.ever[name, *key]:
                    self.past.ever[name, *key].append(value)

    def new_event(self, stream_id: str) -> NewEvent:
        random = self.random
        self.appends += 1
        size = random.choice([0] * 40 + [200] * 8 + [3_000, 11_000])
        return NewEvent(
            random.choice(_TYPES),
            {"n": self.appends, "of": stream_id, "pad": random.randbytes(size // 2).hex()},
            metadata=random.choice(
                [None, {"causation_id": f"id-{self.appends - 2}", "correlation_id": "job"}]
            ),
            tags=random.choice([None, None, ["indoors"], ["indoors", f"room:{self.appends % 7}"]]),
            event_id=random.choice([None, f"id-{self.appends}"]),
            occurred_at=random.choice([None] * 9 + ["2026-03-04T05:06:07Z"]),
        )

    async def append(self, store: LocalStore, *stream_ids: str, count: int = 0) -> None:
        writes = []
        for stream_id in stream_ids:
            events = [self.new_event(stream_id) for _ in range(count or self.random.randint(1, 4))]
            exact = stream_id in _SENSORS and self.random.random() < 0.3
            expected = await store.streams.get_version(stream_id) if exact else ANY_VERSION
            writes.append(StreamWrite(stream_id, expected, events))
        head = store.head
        await self.do(store.streams.append_many(writes))
        expected_by_stream = {write.stream_id: write.expected_version for write in writes}
        for position in range(head + 1, head + 1 + sum(len(write.events) for write in writes)):
            life = self.past.lives[store.name][position]
            life.expected = expected_by_stream[life.event.stream_id]

    async def work(self, rounds: int, *more: str) -> None:
        """Append to interleaved streams. The many long names make the table of streams span several pages."""
        for _ in range(rounds):
            order = f"order-{self.random.randrange(90):02}-{'x' * 40}"
            await self.append(self.main, *self.random.sample([*_SENSORS, *more, order, order + "y"], 2))
            if self.random.random() < 0.2:
                await self.append(self.node.store("second"), self.random.choice(("a", "b")))

    async def save(self) -> None:
        """Commit to SQLite, and keep the state of the files."""
        await commit(self.node)
        self.past.earlier.append(await asyncio.to_thread(image_of, self.data_dir))

    async def found(self) -> None:
        for name in ("second", "dropped"):
            await self.do(self.node.create_store(name))
        await self.append(self.node.store("dropped"), "gone", count=5)
        for stream_id in _SENSORS:
            await self.do(self.main.streams.append(stream_id, ANY_VERSION, [self.new_event(stream_id)]))
        if self.past.shares_tokens:
            record = TokenRecord(incarnation=self.node.consensus.own.incarnation.hex())
            await asyncio.to_thread(save_record, self.data_dir, record)
        for role in ("admin", "read", "append", "read"):
            self.past.valid_tokens.append(token := make_token(role, random_bytes=self.random.randbytes)[1])
            await self.change_tokens(lambda file, token=token: file.keep(token))
        await self.work(25, "soft", "hard", "reborn", "trimmed", "logs")
        await self.do(
            self.main.subscriptions.create("all", None, "mail", ack_timeout_ms=3_600_000, ordered=False)
        )
        await self.do(self.main.subscriptions.create("stream", "garden", "passing"))
        await self.do(self.main.retention.set("nothing-*", name="former", max_count=1))

    async def grow(self) -> None:
        await self.work(25, "soft", "hard", "reborn", "trimmed", "logs", "late-soft", "late-hard")
        for stream_id in ("soft", "hard", "reborn", "trimmed", "logs", "late-soft", "late-hard"):
            await self.append(self.main, stream_id, count=25)
        await self.save()
        for stream_id, version in (("kitchen", 3), ("garden", 2), ("soft", 1), ("trimmed", 20)):
            state = {"of": stream_id, "pad": "s" * self.random.choice((10, 6_000))}
            await self.do(self.main.snapshots.save(stream_id, version, state))
        await self.consume()
        await self.set_alarm()
        await self.import_history()
        await self.do(self.main.corrections.add(Correction("late-clock", 5, 30, -60_000_000)))
        await self.back_up()

    async def forget(self) -> None:
        streams = self.main.streams
        await self.do(streams.delete("soft", force=True), removes=True)
        await self.do(streams.delete("hard", hard=True), removes=True)
        await self.do(streams.delete("reborn", force=True), removes=True)
        await self.save()
        await self.do(streams.scavenge("trimmed", before_version=18, force=True), removes=True)
        await self.do(self.main.retention.set("logs", max_count=10))
        await self.do(self.main.subscriptions.unsubscribe("passing"))
        await self.do(self.main.retention.remove("former"))
        await self.do(self.main.snapshots.delete("garden"))
        await self.do(self.node.drop_store("dropped"))
        await self.revoke()
        await self.work(20, "reborn", "trimmed")

    async def grow_old(self) -> None:
        await self.consume()
        await self.do(self.main.retention.enforce(), removes=True)
        assert len(await self.main.streams.read("logs", allow_removed=True)) == 10
        await self.work(20, "reborn", "trimmed")

    async def end(self) -> None:
        """After a kill, the first part of this is in the write-ahead log, and the rest only in the journal."""
        for _ in range(3):
            await self.work(9, "reborn")
            await self.save()
        await self.do(self.main.streams.delete("late-hard", hard=True), removes=True)
        await self.work(3)
        await self.save()
        await self.work(4, "newcomer")
        await self.do(self.main.streams.delete("late-soft", force=True), removes=True)
        await self.do(self.main.snapshots.save("kitchen", 9, {"of": "kitchen"}))
        await self.revoke()
        await self.work(4, "newcomer")

    async def finish(self) -> None:
        past = self.past
        past.files = await asyncio.to_thread(image_of, self.data_dir)
        past.stores = await contents_of(self.node)
        past.node_id = self.node.consensus.own.node_id
        await self.back_up()

    async def back_up(self) -> None:
        backups = self.past.backups
        since = backups[-1][0] if backups else None
        made = await back_up(self.node, self.home / f"backup-{len(backups)}", since)
        backups.append((made, self.past.last_index))

    async def consume(self) -> None:
        """Let the subscription settle the events so far, and park one of them."""
        subscriptions = self.main.subscriptions
        parked, *others = await subscriptions.pull("mail", 20)
        await self.do(subscriptions.nack("mail", [parked.lease], "park", reason="no address"))
        await self.do(subscriptions.ack_leases("mail", [each.lease for each in others]))
        await self.do(subscriptions.reset("mail", self.main.head))

    def responding(self) -> dict[str, bool]:
        return {}

    async def set_alarm(self) -> None:
        alarms = StoreAlarms(self.main, self, self.clock, pytest.fail)
        await alarms.start()
        await self.do(alarms.set("hot", AlarmRule(ValueCondition("celsius", "attic", above=30))))
        await alarms.close()

    async def import_history(self) -> None:
        """Import a stream whose first events were removed, so that it begins at a later version."""
        source = self.node.store("dropped")
        await self.append(source, "imported", count=20)
        await self.do(source.snapshots.save("imported", 9, {"of": "imported"}))
        await self.do(source.streams.scavenge("imported", before_version=8), removes=True)
        export = Export(source, EventFilter(stream_pattern="imported"))
        writer = Writer(await export.start(), None)
        content = b"".join([writer.encode(page) async for page in export.pages()]) + writer.end()
        await self.do(Import(self.main).run(Reader(io.BytesIO(content))))

    async def revoke(self) -> None:
        self.past.revoked_tokens.append(token := self.past.valid_tokens.pop())
        await self.change_tokens(lambda file: file.remove(token.id))

    async def change_tokens(self, change: Callable[[TokenFile], object]) -> None:
        file = TokenFile(self.data_dir)
        await asyncio.to_thread(change, file)
        while self.past.shares_tokens:
            shared = self.node.shared_tokens
            found = await asyncio.to_thread(file.share, lambda held, old, now=shared: merge(held, old, now))
            if not (found.made or found.revoked):
                return
            command = ChangeTokens(list(found.made), list(found.revoked))
            await self.do(self.node.sequencer.submit(command, 1_000, timeout_ms=60_000))
