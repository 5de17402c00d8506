"""`follow` keeps the tables current, and says when it cannot."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace

import pytest

from shoal.errors import BeginningRemoved
from shoal.store.api.projections import following
from tests.support.ledger import apply, book, followed, ledger, seen, shorten, transfer
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture(autouse=True)
def _no_polls(monkeypatch):
    """Only the tail can report an event."""
    monkeypatch.setattr(following, "POLL_S", 3_600)


async def test_two_followers_apply_each_new_event_once(store):
    stored = await book(store)
    projection = ledger()
    async with followed(store, projection), followed(store, replace(projection)):
        for _ in range(4):
            stored += await transfer(store)
            await book(store, "visits")
            await eventually(lambda: seen(projection), equal_to(stored))


@pytest.mark.slow
async def test_it_stays_live_after_a_burst(store):
    projection = ledger()
    async with followed(store, projection):
        stored = await book(store, count=2_500)
        for _ in range(2):
            await eventually(lambda: seen(projection), equal_to(stored))
            stored += await book(store)


async def test_a_failing_event_is_logged_once_and_retried_until_it_passes(store, caplog):
    attempts = []

    def failing(database, event):
        attempts.append(event.position)
        if len(attempts) < 3:
            raise ValueError("not yet\n\x1b[2J")
        apply(database, event)

    projection = ledger(apply=failing)
    async with followed(store, projection):
        stored = await book(store)
        await eventually(lambda: caplog.text, containing("up to date again"))
    assert await seen(projection) == stored
    stalled, _ = [each.getMessage() for each in caplog.records if each.name == "shoal.projections"]
    assert "'booked' 'account-ada@0', at position 1" in stalled
    assert stalled.isprintable()


async def test_an_older_worker_stays_alive_and_writes_nothing(store, caplog):
    old = ledger()
    async with followed(store, old):
        await store.project(replace(old, revision=2))
        await book(store)
        await eventually(lambda: caplog.text, containing("set revision=3"))
    assert await seen(old) == []


async def test_it_ends_at_a_gap_and_logs_that(store, caplog):
    await book(store, count=2)
    await shorten(store, "account-ada")
    with pytest.raises(BeginningRemoved):
        await store.follow(ledger())
    assert "has stopped" in caplog.text


async def test_a_cancelled_follower_first_finishes_its_transaction(store):
    entered, may_leave = threading.Event(), threading.Event()

    def slow(database, event):
        entered.set()
        may_leave.wait()
        apply(database, event)

    stored = await book(store)
    projection = ledger(apply=slow)
    task = asyncio.create_task(store.follow(projection))
    await eventually(entered.is_set)
    task.cancel()
    ended_early, _ = await asyncio.wait([task], timeout=0.02)
    may_leave.set()
    await asyncio.wait([task])
    assert (ended_early, task.cancelled(), await seen(projection)) == (set(), True, stored)
