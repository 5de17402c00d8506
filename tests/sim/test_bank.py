"""Runs a bank through `decide` while responses are lost, events are removed, and its state class changes."""

import asyncio
import random
from collections import Counter
from contextlib import suppress

import pytest

from shoal.errors import BeginningRemoved, InvalidRequest, Timeout, Unreachable
from shoal.store.api.decisions import command, fold
from shoal.testing.clock import FakeClock
from shoal.testing.lossy import LossyLink
from shoal.testing.memory_store import MemoryStore
from tests.support.bank import Account, OverdrawnError, book, counting_account


class Bank:
    def __init__(self, seed):
        self.rng, self.store = random.Random(seed), MemoryStore("main", FakeClock())
        self.ledger, self.seen = {}, Counter()
        self.link = LossyLink(self.rng, 0.05)
        self.states = [Account]
        self._append = self.store.streams.append
        self.store.streams.append = self.append
        for part, names in (
            (self.store.streams, "append read_page find_event"),
            (self.store.snapshots, "save load list delete_at"),
        ):
            for name in names.split():
                setattr(part, name, self.unreliable(getattr(part, name)))

    def unreliable(self, call):
        async def send(*arguments):
            for _ in range(self.rng.randrange(12)):
                await asyncio.sleep(0)
            return await self.link.call(lambda: call(*arguments))

        return send

    async def append(self, stream_id, version, events):
        self.seen["conflict"] += version != len(self.ledger) - 1
        appended, (event,) = await self._append(stream_id, version, events), events
        if not appended.duplicate:
            assert event.event_id not in self.ledger
            self.ledger[event.event_id] = event.data.cents
            assert sum(self.ledger.values()) >= 0
        return appended

    async def customer(self, command_id):
        cents, state = self.rng.randint(-60, 50), self.rng.choice(self.states)
        while True:
            try:
                appended = await book(self.store, cents, command_id, state)
            except (Timeout, Unreachable):
                continue
            except (OverdrawnError, BeginningRemoved) as error:
                self.seen[type(error).__name__] += 1
                return
            assert [*self.ledger.items()][appended] == (command_id, cents)
            self.seen["duplicate" if appended.duplicate else "booked"] += 1
            return

    async def owner(self):
        for _ in range(self.rng.randrange(100)):
            await asyncio.sleep(0)
        with suppress(InvalidRequest):  # No snapshot covers the events.
            done = await self.store.streams.scavenge("a", keep_versions=self.rng.randint(1, 9))
            self.seen["removed"] += done.events
        if self.rng.random() < 0.3:
            await self.store.snapshots.delete("a")

    async def audit(self):
        right = {"cents": sum(self.ledger.values()), "count": len(self.ledger)}
        for state in self.states:
            with suppress(Timeout, Unreachable, BeginningRemoved):
                assert vars(await self.store.load("a", state)).items() <= right.items()
                self.seen["audited"] += 1


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:the snapshot of 'a' .* was kept:shoal.errors.RemovedEventsWarning")
@pytest.mark.parametrize("seed", range(6))
async def test_every_balance_is_right_or_the_call_raises_an_error(seed, monkeypatch):
    monkeypatch.setattr(fold, "SNAPSHOT_EVERY", 5)
    monkeypatch.setattr(fold, "PAGE", 3)
    monkeypatch.setattr(command, "_FIRST_PAUSE_S", 0)
    bank = Bank(seed)
    for day in range(45):
        if day == 15:
            bank.states.append(counting_account())
        if day == 25:
            bank.states.append(counting_account(upgrades=True))
        customers = [bank.customer(f"{day}/{number}") for number in range(4)]
        await asyncio.gather(*customers, *([bank.owner()] if bank.ledger else []))
        await bank.audit()
    assert bank.seen["booked"] > 60
    assert bank.seen["audited"] > 20
    assert all(bank.seen[each] for each in ("conflict", "duplicate", "removed", "BeginningRemoved"))
