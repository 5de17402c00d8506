"""After an outage the owner is told once, and each silence gets one period of grace."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from shoal.base.jobs import Failures
from shoal.node import outages
from shoal.node.outages import OutageRecord
from shoal.node.state_file import Workplace
from shoal.storage.dependencies import Dependencies
from shoal.testing.clock import START_US, FakeClock
from tests.support.fixtures.alarms import hurry, set_alarm, webhook
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.waiting import eventually

MINUTE, HOUR = 60_000, 3_600_000


class Board:
    def __init__(self, directory):
        self.clock, self.directory = FakeClock(), directory

    @asynccontextmanager
    async def running(self, *, off_ms=0, orderly=False, leads=True, last_event_us=0):
        self.clock.advance(off_ms)
        dependencies = Dependencies()
        helper = dependencies.workers("helper", 1)
        record = OutageRecord(self.clock, Workplace(dependencies.files, self.directory, helper, Failures()))
        try:
            await record.start(last_event_us)
            record.follow(has_leader=True, leads=leads)
            yield record
            if orderly:
                record.stop()
        finally:
            await asyncio.to_thread(helper.close)

    async def boot(self, **options):
        async with self.running(**options) as record:
            return told(record)


def told(record):
    found = record.untold()
    for outage, _ in found:
        record.mark_told(outage)
    return "\n".join(report for _, report in found)


@pytest.fixture
def board(tmp_path):
    return Board(tmp_path)


async def test_only_a_crash_or_a_long_stop_is_told_and_only_once(board):
    assert await board.boot(orderly=True, last_event_us=START_US - 10**12) == ""
    assert await board.boot(off_ms=2 * MINUTE, orderly=True) == ""
    assert "stopped for about 3 hours" in await board.boot(off_ms=3 * HOUR)
    last_event_us = board.clock.wall().epoch_us + 8_000 * MINUTE
    async with board.running(off_ms=9 * MINUTE, last_event_us=last_event_us, orderly=True):
        pass
    assert "off for up to 1 minute, because of a power cut" in await board.boot(orderly=True)
    assert await board.boot() == ""
    assert await board.boot(off_ms=HOUR, leads=False) == ""


async def test_a_loop_of_crashes_is_told_three_times(board):
    reports = [await board.boot(off_ms=5_000) for _ in range(6)]
    assert [bool(each) for each in reports] == [False, True, True, True, False, False]
    assert "keeps failing" in reports[3]
    async with board.running(off_ms=HOUR) as record:
        assert "1 hour" in told(record)
        board.clock.advance(HOUR)
        record.keep()
    assert "5 seconds" in await board.boot(off_ms=5_000)


@pytest.mark.parametrize(("epoch_us", "quality"), [(0, "unknown"), (START_US + 1, "rtc")])
@pytest.mark.parametrize(("orderly", "set_after_ms"), [(False, 10_000), (False, HOUR), (True, HOUR)])
async def test_a_duration_needs_a_trusted_clock(board, epoch_us, quality, orderly, set_after_ms):
    await board.boot(orderly=orderly)
    board.clock.set_wall(epoch_us, quality)
    async with board.running() as record:
        board.clock.advance(set_after_ms)
        early = told(record)
        board.clock.set_wall(START_US + (5 * HOUR + set_after_ms) * 1_000, "ntp")
        if not orderly and set_after_ms == HOUR:
            assert early.startswith("the board was off, because")
        else:
            assert not early
            assert "5 hours" in told(record)
        assert not record.may_be_untold()


async def test_setting_the_clock_is_no_outage(board):
    board.clock.set_wall(1, "unknown")
    await board.boot(orderly=True)
    board.clock.set_wall(START_US, "ntp")
    async with board.running(orderly=True) as record:
        assert told(record) == ""
    async with board.running() as record:
        board.clock.set_wall(START_US + 10**12)
        assert told(record) == ""


async def test_restarts_do_not_renew_the_grace_and_a_new_reading_does(board):
    await board.boot()
    for restart in range(20):
        async with board.running(off_ms=4 * MINUTE if restart else 3 * HOUR) as record:
            silent_ms = board.clock.monotonic_ms()
            assert (record.grace_left_ms(silent_ms, HOUR) or 0) == max(0, 4 * HOUR - silent_ms)
            assert record.grace_left_ms(silent_ms + 2 * HOUR, HOUR) is None  # it was lost before
    async with board.running(off_ms=2 * HOUR) as record:
        assert record.grace_left_ms(2 * HOUR - 1, HOUR) == HOUR


async def test_a_brief_restart_excuses_five_minutes_and_uses_up_no_longer_grace(board):
    await board.boot(orderly=True)
    async with board.running(off_ms=2 * MINUTE) as record:
        assert record.grace_left_ms(2 * MINUTE, MINUTE) == MINUTE
        assert record.grace_left_ms(HOUR, HOUR) == 5 * MINUTE
    async with board.running(off_ms=HOUR) as record:
        assert record.grace_left_ms(HOUR + 3 * MINUTE, HOUR) == HOUR


@pytest.mark.slow
async def test_a_cluster_that_was_down_tells_once(tmp_path, monkeypatch):
    hurry(monkeypatch)
    monkeypatch.setattr("shoal.model.time.outages.BRIEF_MS", 0)
    monkeypatch.setattr(outages, "ELECTION_MS", 0)
    async with webhook() as hook, in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        await eventually(lambda: not leader.shoald._host.outages.may_be_untold())
        for name in ("trouble", "same"):
            await set_alarm(leader.http, name, {"kind": "problem"}, hook.url)
        await cluster.stop("n2")
        await eventually(lambda: leader.node.node.leadership.leader is None)
        await cluster.start("n2")
        assert "It works again now" in await hook.next()
        await eventually(
            lambda: not any(each.shoald._host.outages.may_be_untold() for each in cluster.up.values())
        )
        assert len(hook.attempts) == 1
