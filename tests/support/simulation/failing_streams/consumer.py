"""A program that consumes as the manual asks, fails at each bad event, and is restarted whenever it crashes."""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing
from typing import Final, NamedTuple

from shoal.base.futures import cancel_and_wait
from shoal.errors import InvalidRequest, LeaseExpired
from shoal.store.subscriptions.subscriptions import LocalSubscriptions
from shoal.types import Delivered
from tests.support.simulation.failing_streams.ledger import Entry, Ledger
from tests.support.simulation.failing_streams.plan import ACK_TIMEOUT_MS, NAME

WORK_MS: Final = 50
SLOW_WORK_MS: Final = {"slow nack": ACK_TIMEOUT_MS * 3 // 4, "timeout": ACK_TIMEOUT_MS * 5 // 4}
LONG_DELAY_MS: Final = 30_000


class Held(NamedTuple):
    """An event that a consumer has received and not yet answered."""

    entry: Entry
    lease: str
    since_ms: int


class Consumer:
    """Handles one event at a time, in the order of delivery, until `is_stopping` is set."""

    def __init__(self, subscriptions: LocalSubscriptions, ledger: Ledger, rng: random.Random) -> None:
        self._subscriptions = subscriptions
        self._ledger = ledger
        self._plan = ledger.plan
        self._rng = rng
        self._name = ""
        self._hand: list[Held] = []
        self._received = ""
        self.is_stopping = False

    async def run(self) -> None:
        """Work, and leave in the end."""
        while not self.is_stopping:
            self._name = f"consumer-{self._rng.getrandbits(32):x}"
            self._received = ""
            listening = asyncio.create_task(self._listen()) if self._plan.intake == "push" else None
            try:
                await self._live()
            finally:
                # For the node, a push connection that closes is a crash.
                if listening is not None:
                    if listening.done():
                        listening.result()
                    await cancel_and_wait(listening)

    def give_up(self, *, may_fail: bool) -> None:
        """Forget the held events. Each may count as failed if `may_fail` says so, or if a lease may have ended."""
        may_fail = may_fail or any(map(self._may_be_overdue, self._hand))
        for held in self._hand:
            held.entry.most_failures += may_fail
        self._hand = []

    async def _live(self) -> None:
        """Work until the program crashes or stops."""
        while not self.is_stopping:
            if self._plan.intake != "push" and len(self._hand) <= (self._plan.intake == "pull ahead"):
                await self._pull()
            held = self._hand[0] if self._hand else None
            await asyncio.sleep(SLOW_WORK_MS.get((held and held.entry.fault) or "", WORK_MS) / 1_000)
            if held in self._hand and not await self._handle(self._hand[0]):
                return
        self.give_up(may_fail=False)
        await self._subscriptions.leave(NAME, self._name)

    # -- receiving -------------------------------------------------------------------------------

    async def _pull(self) -> None:
        batch = await self._subscriptions.pull(NAME, self._plan.batch, 0, self._name, received=self._received)
        self._receive(batch)

    async def _listen(self) -> None:
        try:
            async with aclosing(self._subscriptions.push(NAME, self._name, self._plan.batch)) as batches:
                async for batch in batches:
                    self._receive(batch)
        except LeaseExpired as error:
            self._ledger.report("disconnected", f"a consumer that has answered all its events gets: {error}")

    def _receive(self, batch: list[Delivered]) -> None:
        if not batch:
            return
        ledger = self._ledger
        positions = [each.position for each in batch]
        ledger.note("batch", f"{positions} for {self._name}")
        if positions != sorted(positions):
            ledger.report("batch", f"the positions {positions} do not rise")
        for event in batch:
            entry = ledger.entries[event.position]
            ledger.received(entry)
            if any(held.entry is entry for held in self._hand):
                self._drop_from(entry)
            self._hand.append(Held(entry, event.lease, ledger.now_ms()))
            self._received = event.lease

    def _may_be_overdue(self, held: Held) -> bool:
        return self._ledger.now_ms() - held.since_ms >= ACK_TIMEOUT_MS - WORK_MS

    def _drop_from(self, entry: Entry) -> None:
        """Drop an event, and those that must come again after it."""
        for held in [*self._hand]:
            if held.entry is entry or entry in self._ledger.ahead_of(held.entry):
                self._hand.remove(held)
                held.entry.most_failures += self._may_be_overdue(held)

    # -- answering -------------------------------------------------------------------------------

    async def _handle(self, held: Held) -> bool:
        """Process an event, or fail at it. Returns whether the program is still alive."""
        entry = held.entry
        self._ledger.tried(entry)
        if entry.fault is None:
            await self._acknowledge(held)
        elif entry.fault in ("nack", "long delay", "slow nack", "park"):
            await self._reject(held)
        else:
            self._ledger.note(entry.fault, self._name)
            may_fail = entry.fault != "crash" or self._may_be_overdue(held)
            self._fail(held)
            self.give_up(may_fail=may_fail)
            if self._plan.intake == "push" or entry.fault == "silent crash":
                return False
            if entry.fault == "crash":
                await self._break_keep_alive()
                return False
            self._received = ""  # Otherwise an acknowledgement by position would cover the dropped events.
        return True

    def _fail(self, held: Held) -> None:
        self._hand.remove(held)
        held.entry.most_failures += 1

    async def _break_keep_alive(self) -> None:
        request = asyncio.create_task(self._subscriptions.keep_alive(NAME, self._name, 60_000))
        await asyncio.sleep(0.001)
        await cancel_and_wait(request)

    async def _acknowledge(self, held: Held) -> None:
        entry = held.entry
        is_overdue = self._may_be_overdue(held)
        self._hand.remove(held)
        entry.most_failures += is_overdue
        entry.answered_ms = self._ledger.now_ms()
        entry.state = "unsure" if entry.state == "open" else entry.state
        try:
            if not (self._plan.by_position and await self._acknowledge_position(entry)):
                await self._subscriptions.ack_leases(NAME, [held.lease])
        except LeaseExpired:
            self._refused(entry, is_overdue=is_overdue)
        else:
            # The node accepts the late acknowledgement of an event that it has parked, but ignores it.
            entry.state = entry.state if is_overdue else "done"

    async def _acknowledge_position(self, entry: Entry) -> bool:
        """Return false if the node wants a lease instead, as it may after a standby has taken over."""
        try:
            # A client that has lost the response repeats its request.
            for _ in range(self._rng.choice((1, 1, 2))):
                await self._subscriptions.ack_through(NAME, entry.position)
        except InvalidRequest:
            return False
        self._ledger.note("ack by position", entry.position)
        return True

    async def _reject(self, held: Held) -> None:
        entry = held.entry
        is_overdue = self._may_be_overdue(held)
        self._ledger.note(str(entry.fault), self._name)
        self._fail(held)
        self._drop_from(entry)
        entry.answered_ms = self._ledger.now_ms()
        entry.may_be_parked |= entry.fault == "park"
        delay_ms = LONG_DELAY_MS if entry.fault == "long delay" else None
        not_before_ms = entry.answered_ms + (delay_ms or min(self._plan.options.backoff_ms, default=0))
        try:
            await self._subscriptions.nack(
                NAME, [held.lease], "park" if entry.fault == "park" else "retry", delay_ms
            )
        except LeaseExpired:
            self._refused(entry, is_overdue=is_overdue)
        else:
            entry.least_failures += not is_overdue
            entry.not_before_ms = 0 if is_overdue else not_before_ms
            entry.may_wait_until_ms = not_before_ms

    def _refused(self, entry: Entry, *, is_overdue: bool) -> None:
        self._ledger.note("refusal", entry)
        if not is_overdue:
            self._ledger.report("refused", f"the valid lease of {entry} is refused")
        self.give_up(may_fail=True)
        self._received = ""
