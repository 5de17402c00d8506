"""What the owner of a subscription does between two phases, and what the manual says follows from it."""

from __future__ import annotations

import random
from collections.abc import Iterable

from shoal.store.api import Subscriptions
from tests.support.simulation.failing_streams.crew import Crew
from tests.support.simulation.failing_streams.figures import check_failing, check_parked
from tests.support.simulation.failing_streams.ledger import Entry, Ledger
from tests.support.simulation.failing_streams.plan import NAME


class Owner:
    """Each method expects that no consumer works, and that the ledger knows which events are parked."""

    def __init__(self, crew: Crew, ledger: Ledger, rng: random.Random) -> None:
        self._crew = crew
        self._ledger = ledger
        self._rng = rng

    @property
    def _subscriptions(self) -> Subscriptions:
        return self._crew.store.subscriptions

    async def replay(self, heads: Iterable[Entry]) -> None:
        """Replay these parked events one by one, and none of those behind them."""
        for head in heads:
            head.may_be_parked = False
            self._expect(
                "replay", [head], await self._subscriptions.replay_parked(NAME, position=head.position)
            )
        await check_parked(self._subscriptions, self._ledger)

    async def replay_with_limit(self) -> None:
        """Replay the first two heads, although they may fail again."""
        heads = self._ledger.parked_heads()[:2]
        if heads:
            self._expect("replay with a limit", heads, await self._subscriptions.replay_parked(NAME, 2))
            await check_parked(self._subscriptions, self._ledger)
        if staying := [each for each in heads if each.is_parked]:
            self._ledger.report("replay", f"{staying[0]} stays parked")

    async def skip_one(self) -> None:
        """Discard a parked head, or an event that is being retried."""
        retried = [each for each in self._ledger.unblocked() if each.least_failures]
        if choices := [*self._ledger.parked_heads(), *retried]:
            entry = self._rng.choice(choices)
            self._expect(
                "skip", [entry], await self._subscriptions.skip_parked(NAME, position=entry.position)
            )
            _discard([entry])

    async def skip_all(self) -> None:
        """Discard all parked events and, with endless retries, all that keep failing."""
        entries = [each for each in self._ledger.entries.values() if each.is_parked]
        if self._ledger.plan.is_endless:
            entries += await check_failing(self._subscriptions, self._ledger)
        self._expect("skip all", entries, await self._subscriptions.skip_parked(NAME))
        _discard(entries)

    async def reset_forwards(self) -> None:
        """Drop the waiting events, up to the end or to a position beyond the checkpoint."""
        head = self._crew.store.head
        checkpoint = (await self._subscriptions.get(NAME)).checkpoint
        to_end = checkpoint == head or self._rng.random() < 0.5
        position = head if to_end else self._rng.randint(checkpoint + 1, head)
        self._ledger.note("reset forwards", f"from {checkpoint} to {'the end' if to_end else position}")
        await self._subscriptions.reset(NAME, "end" if to_end else position)
        self._begin_after(position)
        _discard(
            each for each in self._ledger.entries.values() if each.position <= position and not each.is_parked
        )

    async def reset_backwards(self) -> None:
        """Go back to the checkpoint or before it, which drops nothing."""
        checkpoint = (await self._subscriptions.get(NAME)).checkpoint
        position = self._rng.choice((checkpoint, self._rng.randint(max(0, checkpoint - 60), checkpoint)))
        self._ledger.note("reset backwards", f"from {checkpoint} to {position}")
        await self._subscriptions.reset(NAME, position)
        self._begin_after(position)

    def _begin_after(self, position: int) -> None:
        for entry in self._ledger.entries.values():
            entry.start_afresh()
            if entry.position > position:
                entry.state = "open"
                entry.may_be_parked = False
                entry.most_failures = 0

    def _expect(self, action: str, entries: list[Entry], count: int) -> None:
        self._ledger.note(action, entries)
        if count != len(entries):
            self._ledger.report("count", f"{action} returns {count} for {entries}")


def _discard(entries: Iterable[Entry]) -> None:
    for entry in entries:
        entry.state = "done"
