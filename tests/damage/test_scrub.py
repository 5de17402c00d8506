"""A node verifies its databases about once a month, whatever its clock says and however often it restarts."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import asynccontextmanager, closing, nullcontext
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import quantiles

import apsw
import pytest

from shoal.node import scrub as scrub_module
from shoal.node.scrub import Scrub
from shoal.node.scrub_schedule import DAY_MS, Schedule, finished_at
from shoal.storage.dependencies import Dependencies
from shoal.storage.transfer.compaction import compaction_findings
from shoal.storage.verify import Effect, GradualCheck
from shoal.system.node_files import PROGRESS_FILE
from shoal.testing.clock import START_US, FakeClock
from shoal.types import ANY_VERSION
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import commit, events, opened, small
from tests.support.waiting import eventually

HOUR_S, DAY_S = 3_600, 86_400


class Board:
    """A data directory with a clock. Time passes only while the background verification sleeps."""

    def __init__(self, directory: Path, *stores: str) -> None:
        self.config, self.clock = small(directory, *stores), FakeClock()
        self.found: list[tuple[str, Effect]] = []
        self._asleep: asyncio.Queue = asyncio.Queue()

    @asynccontextmanager
    async def running(self, *, has_databases: bool = True):
        async with opened(self.config, Dependencies(clock=self.clock)) as self.node:
            self.scrub = Scrub(
                self.node.engine,
                self.node.dependencies,
                self.node.workplace,
                files_lock=self.node._verifying,
                has_databases=lambda: has_databases,
                damaged=lambda store, _, effect: self.found.append((store, effect)),
            )
            await self.scrub.start(self._sleep)
            self._sleeping = await self._asleep.get()
            try:
                yield self.node
                assert self.node.workplace.failures.findings(names=True) == []
            finally:
                await self.scrub.close()

    async def _sleep(self, seconds: float) -> None:
        woken = asyncio.Event()
        self._asleep.put_nowait((seconds, woken))
        await woken.wait()

    async def wake(self) -> None:
        """Let the current sleep pass, and wait for the next one."""
        seconds, woken = self._sleeping
        self.clock.advance(seconds * 1000)
        woken.set()
        self._sleeping = await self._asleep.get()

    async def run_for(self, seconds: float) -> None:
        end_ms = self.clock.monotonic_ms() + seconds * 1000
        while self.clock.monotonic_ms() < end_ms:
            await self.wake()

    async def fill(self, count: int = 300) -> None:
        async with self.running() as node:
            for store in node.stores.values():
                await store.streams.append("s", ANY_VERSION, events(count))

    async def change(self, pattern: str, sql: str) -> None:
        await asyncio.to_thread(self._change, pattern, sql)

    def _change(self, pattern: str, sql: str) -> None:
        with closing(apsw.Connection(str(next(self.config.data_dir.glob(f"db/g*/{pattern}"))))) as connection:
            connection.execute(sql)


@pytest.mark.slow
async def test_a_store_is_checked_soon_after_its_first_start_and_then_monthly_with_few_writes(
    tmp_path, monkeypatch
):
    board, finished, written = Board(tmp_path), set(), []
    await board.fill()
    monkeypatch.setattr(
        "shoal.node.state_file.write_atomically",
        lambda _, path, content: path.name == PROGRESS_FILE and written.append(len(content)),
    )
    async with board.running():
        assert board.scrub.finished_us is None
        for _ in range(100):
            await board.run_for(DAY_S)
            finished.add(board.scrub.finished_us)
    days = [(each - START_US) / 1e6 / DAY_S for each in sorted(finished)]
    assert days[0] < 0.001
    assert [round(later - earlier) for earlier, later in pairwise(days)] == [30, 30, 30]
    assert board.found == []
    assert len(written) < 5 * 100
    assert max(written) < 4_096


CLOCKS = {
    "right": lambda day, _: (START_US + day * DAY_MS * 1000, "ntp"),
    "begins in 1970": lambda _, __: (0, "unknown"),
    "stuck": lambda _, __: (START_US, "rtc"),
    "random": lambda _, random: (random.randrange(2 * START_US), "unknown"),
    "once far ahead": lambda day, _: (START_US + (day or 5_000) * DAY_MS * 1000, "ntp"),
    "set late": lambda day, _: (START_US + day * DAY_MS * 1000, "ntp") if day else (0, "unknown"),
}


@pytest.mark.parametrize("hours_a_day", [1, 24])
@pytest.mark.parametrize("kind", CLOCKS)
def test_a_board_that_restarts_daily_is_checked_monthly_whatever_its_clock_says(kind, hours_a_day):
    schedule, random, days = Schedule(), Random(1), []
    for day in range(130):
        clock = FakeClock(*CLOCKS[kind](day, random))
        for hour in range(hours_a_day + 1):
            elapsed_ms = 3_500_000 if hour else 60_000
            clock.advance(elapsed_ms)
            schedule.observe(elapsed_ms, clock.wall(), started=hour == 0)
            if schedule.is_due(clock.wall()):
                schedule = finished_at(clock.wall())
                days.append(day)
    assert len(days) == 5
    assert all(28 <= later - earlier <= 32 for earlier, later in pairwise(days))


def test_many_quick_restarts_do_not_make_a_check_due():
    clock = FakeClock(0, "unknown")
    schedule = finished_at(clock.wall())
    for _ in range(100):
        schedule.observe(60_000, clock.wall(), started=True)
    assert not schedule.is_due(clock.wall())


@pytest.mark.slow
async def test_a_check_resumes_after_each_restart_and_reaches_every_store(tmp_path):
    board, starts = Board(tmp_path, "main", "other"), 0
    await board.fill(600)
    for name, position in (("main", 3), ("main", 590), ("other", 300)):
        await board.change(f"{name}-*.db", f"UPDATE event SET data = x'31' WHERE position = {position}")
    while starts == 0 or board.scrub.finished_us is None:
        starts += 1
        assert starts < 20
        async with board.running():
            for _ in range(6):
                await board.wake()
    assert starts > 4
    assert [(store, effect.positions[0]) for store, effect in board.found] == [
        ("main", 3),
        ("main", 590),
        ("other", 300),
    ]
    finished_us = board.scrub.finished_us
    async with board.running():
        await board.run_for(DAY_S)
        assert board.scrub.finished_us == finished_us


async def test_the_catalogue_is_checked(tmp_path):
    board = Board(tmp_path)
    await board.fill()
    async with board.running() as node:
        await commit(node)
        await board.change("catalog.db", "UPDATE store SET created_index = 99")
        await board.run_for(HOUR_S)
    assert board.found == [("", Effect("misleading"))]


@pytest.mark.slow
async def test_a_resting_check_does_not_pin_the_wal_and_ignores_a_dropped_store(tmp_path):
    board, emptied = Board(tmp_path, "main"), []
    await board.fill()
    async with board.running() as node:
        await (await node.create_store("gone")).streams.append("s", ANY_VERSION, events(600))
        await commit(node)
        for step in range(1_000):
            await board.wake()
            if board.scrub.finished_us is not None:
                break
            if step == 5:
                await node.drop_store("gone")
            await node.store("main").streams.append("s", ANY_VERSION, events(1))
            await commit(node)
            await node.hold(lambda: emptied.extend(each.wal_checkpoint() for each in node.engine.databases()))
    assert set(emptied) == {True}
    assert board.scrub.finished_us is not None
    assert board.found == []


@pytest.mark.slow
async def test_a_check_continues_after_a_compaction(tmp_path):
    board = Board(tmp_path)
    await board.fill(600)
    async with board.running() as node:
        await node.store("main").streams.append("gone", ANY_VERSION, events(30, size=50_000))
    await board.change("main-*.db", "PRAGMA auto_vacuum=NONE; VACUUM")
    async with board.running() as node, asyncio.timeout(60):
        for _ in range(6):
            await board.wake()
        await node.store("main").streams.delete("gone", hard=True)
        while not compaction_findings(node.engine):
            await commit(node)
    await board.change("main-*.db", "UPDATE event SET data = x'31' WHERE position = 600")
    async with board.running() as node:
        assert node.engine.stores["main"].db.can_shrink
        await board.run_for(HOUR_S)
        assert board.scrub.finished_us is not None
    assert set(board.found) == {("main", Effect("altered", (600, 600)))}


async def test_trouble_that_is_not_damage_postpones_the_check(tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise apsw.CantOpenError("too many open files")

    board = Board(tmp_path)
    async with board.running():
        with monkeypatch.context() as patched:
            patched.setattr("shoal.storage.verify.open_connection", refuse)
            await board.wake()
        assert "too many open files" in (await board.node.findings(names=True))[0].what
        assert board.scrub.finished_us is None
        await board.run_for(2 * HOUR_S)
        assert board.scrub.finished_us is not None
    assert board.found == []


async def test_a_damaged_progress_file_begins_a_new_check(tmp_path, caplog):
    board = Board(tmp_path)
    async with board.running():
        await board.run_for(HOUR_S)
    content = bytearray(await asyncio.to_thread((tmp_path / PROGRESS_FILE).read_bytes))
    content[-30] ^= 1
    await asyncio.to_thread((tmp_path / PROGRESS_FILE).write_bytes, content)
    async with board.running():
        assert board.scrub.finished_us is None
    assert "begins again" in caplog.text


async def test_a_node_without_databases_checks_and_writes_nothing(tmp_path):
    board = Board(tmp_path)
    async with board.running(has_databases=False):
        await board.run_for(DAY_S)
    assert not await asyncio.to_thread((tmp_path / PROGRESS_FILE).exists)


def test_the_page_cache_is_dropped_through_the_descriptor_of_sqlite(tmp_path, monkeypatch):
    """Opening and closing the file would release SQLite's locks."""
    path, advised = tmp_path / "main-1.db", []
    monkeypatch.setattr(os, "posix_fadvise", lambda fd, *rest: advised.append((os.fstat(fd).st_ino, *rest)))
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("PRAGMA journal_mode=WAL; CREATE TABLE t (a)").fetchall()
        with closing(GradualCheck(path, "main", scrub_module.Bookmark(), None)) as check:
            check.step()
        assert advised == [(path.stat().st_ino, 0, 0, os.POSIX_FADV_DONTNEED)]
        assert f":{path.stat().st_ino} " in Path("/proc/locks").read_text()


async def altered_in_an_old_store(directory: Path) -> None:
    """Make a store whose journal can no longer rebuild it, and change a byte in its third event."""
    board = Board(directory)
    async with board.running() as node, asyncio.timeout(60):
        await node.store("main").streams.append("s", ANY_VERSION, events(10))
        while node._journal.first_index == 1:
            await node.store("main").streams.append("pad", ANY_VERSION, events(1, size=20_000))
            await commit(node)
    await board.change("main-*.db", "UPDATE event SET data = x'31' WHERE position = 3")


@pytest.mark.parametrize("found_by", ["the background check", "a request"])
async def test_an_altered_event_becomes_a_critical_problem(tmp_path, monkeypatch, found_by):
    await altered_in_an_old_store(tmp_path)
    monkeypatch.setattr(scrub_module, "START_S", 1_000 if found_by == "a request" else 0)
    async with running_node(tmp_path) as node, asyncio.timeout(60):
        if found_by == "a request":
            assert (await node.call("GET", "/v1/board")).json["verified_at"] is None
            assert not (await node.call("POST", "/v1/verify")).json["ok"]
        else:
            await eventually(
                lambda: node.call("GET", "/v1/board"), lambda reply: reply.json["verified_at"] is not None
            )
        health = (await node.call("GET", "/v1/health")).json
    assert health["level"] == "critical"
    assert any("position 3 cannot be read" in problem for problem in health["problems"])


@pytest.mark.slow_sampled
@pytest.mark.parametrize("gap_s", [0, 0.002])
async def test_the_check_does_not_double_the_p99_of_appends(tmp_path, monkeypatch, gap_s):
    """Windows with and without the check take turns, so that other load on the machine hits both alike."""
    monkeypatch.setattr("shoal.node.scrub_schedule.PERIOD_DAYS", 0)
    monkeypatch.setattr(scrub_module, "START_S", 0)
    monkeypatch.setattr(scrub_module, "LOOK_S", 0)
    took: dict[bool, list[float]] = {True: [], False: []}
    async with opened(small(tmp_path, segment_bytes=8 << 20, commit_rows=5_000), Dependencies()) as node:
        streams = node.store("main").streams
        for n in range(1_000):
            await streams.append(f"s{n % 50}", ANY_VERSION, events(100, size=70))
        for checking in [True, False] * 40:
            async with nullcontext() if checking else node._verifying:
                end = time.perf_counter() + 0.3
                while (began := time.perf_counter()) < end:
                    await streams.append("s0", ANY_VERSION, events(1))
                    took[checking].append(time.perf_counter() - began)
                    await asyncio.sleep(gap_s)
    with_check, without = (quantiles(took[each], n=100)[98] for each in (True, False))
    print(f"p99: {with_check * 1e3:.2f} ms with the check, {without * 1e3:.2f} ms without")  # noqa: T201 - the measurement
    assert with_check < 2 * without
