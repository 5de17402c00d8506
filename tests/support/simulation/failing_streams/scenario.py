"""The phases of a run. Each waits for some progress, within a bound that is counted in deliveries."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import asdict

from shoal.types import ANY_VERSION, NewEvent
from tests.support.simulation.failing_streams.consumer import LONG_DELAY_MS
from tests.support.simulation.failing_streams.crew import Crew
from tests.support.simulation.failing_streams.figures import check_failing, check_lag, check_parked
from tests.support.simulation.failing_streams.ledger import Entry, Ledger
from tests.support.simulation.failing_streams.owner import Owner
from tests.support.simulation.failing_streams.plan import NAME, Fault

ROUNDS: Final = 3
LOOK_MS: Final = 200
SILENCE_MS: Final = LONG_DELAY_MS // 5
"""Without any delivery for so long, progress has ended. That outlasts all timeouts, but not a long delay."""
FLOW_EVENTS: Final = 20
"""The backlog that a busy producer maintains. It is more than all consumers take between two looks."""
SLACK: Final = 3

Missing = Callable[[], Awaitable[list[Entry]]]
"""Returns the events for which a phase still waits."""


class Starved(Exception):
    """A phase has not ended within its bound, so that later ones would show nothing new."""


class Scenario:
    """One run, in which the faults end only in the last phase."""

    def __init__(self, crew: Crew, ledger: Ledger, rng: random.Random) -> None:
        self._crew = crew
        self._ledger = ledger
        self._plan = ledger.plan
        self._rng = rng
        self._owner = Owner(crew, ledger, rng)

    async def run(self) -> None:
        """Report broken promises to the ledger. Raises Starved."""
        owner = self._owner
        await self._crew.store.subscriptions.create("all", None, NAME, **asdict(self._plan.options))
        for number, fault in enumerate(self._plan.faults):
            await self._append_failing(f"bad-{number}", fault)
        await self._healthy_streams_finish()
        await self._failing_streams_are_retried()
        actions = (
            *(owner.skip_one, owner.skip_one, owner.skip_all, owner.replay_with_limit),
            *(owner.reset_forwards, owner.reset_backwards, self._crew.restart, self._lengthen_backlog),
        )
        for number in range(ROUNDS):
            await self._rng.choice(actions)()
            await self._check_figures()
            await self._append_failing(f"late-{number}", self._rng.choice(self._plan.faults))
            phases = (self._healthy_streams_finish, self._failing_streams_are_retried, self._one_catches_up)
            for phase in self._rng.sample(phases, 2):
                await phase()
        await self._all_catch_up()

    # -- producers -------------------------------------------------------------------------------

    async def _append(self, stream: str, count: int, fault: Fault | None = None) -> None:
        store = self._crew.store
        last = store.head + count
        self._ledger.note("append", f"{count} to {stream}, up to position {last}")
        # A consumer may get the events before the append has returned.
        for position in range(store.head + 1, last + 1):
            self._ledger.add(stream, position, fault)
        appended = await store.streams.append(stream, ANY_VERSION, [NewEvent("job", {})] * count)
        assert appended.position == last

    async def _append_failing(self, stream: str, fault: Fault) -> None:
        """Append one or two bad events, perhaps between healthy ones."""
        if self._rng.random() < 0.2:
            await self._append(stream, 1)
        await self._append(stream, self._rng.choice((1, 1, 1, 2)), fault)
        if behind := self._rng.choice((0, 0, 2, 15)):
            await self._append(stream, behind)

    async def _lengthen_backlog(self) -> None:
        await self._append(self._rng.choice(self._failing_streams() or ["bad-0"]), 40)

    async def _keep_flowing(self, stream: str) -> None:
        if (room := FLOW_EVENTS - sum(each.state == "open" for each in self._ledger.streams[stream])) > 0:
            await self._append(stream, room)

    def _failing_streams(self) -> list[str]:
        return sorted(
            {each.stream for each in self._ledger.entries.values() if each.fault and each.state == "open"}
        )

    # -- phases ----------------------------------------------------------------------------------

    async def _healthy_streams_finish(self) -> None:
        for number in range(3):
            await self._append(f"good-{number}", self._rng.choice((1, 6)))
        await self._finish(
            "healthy stream starves", [each for each in self._ledger.unblocked() if not each.fault]
        )

    async def _failing_streams_are_retried(self) -> None:
        bad = [each for each in self._ledger.unblocked() if each.fault]
        # Only the third try of an event is that of one which keeps failing.
        goals = {
            each: each.tries + 1 if each.fault == "long delay" else max(3, each.tries + 1) for each in bad
        }

        async def missing() -> list[Entry]:
            return [each for each, tries in goals.items() if each.is_due and each.tries < tries]

        await self._outlast_delays(bad)
        await self._work("retry starves", missing)

    async def _one_catches_up(self) -> None:
        if not (streams := self._failing_streams()):
            return
        stream = self._rng.choice(streams)
        await self._append(stream, 2)
        await self._mend(self._ledger.streams[stream])
        await self._owner.replay([each for each in self._ledger.parked_heads() if each.stream == stream])
        await self._finish(
            "mended stream starves", [each for each in self._ledger.unblocked() if each.stream == stream]
        )

    async def _all_catch_up(self) -> None:
        entries = [*self._ledger.entries.values()]

        async def missing() -> list[Entry]:
            await self._owner.replay(self._ledger.parked_heads())
            stats = await self._crew.store.subscriptions.stats(NAME)
            states = ("open", "unsure") if stats.lag or stats.parked else ("open",)
            return [each for each in entries if each.state in states]

        await self._mend(entries)
        await self._work("stream stays behind", missing, may_flow=False)

    async def _mend(self, entries: list[Entry]) -> None:
        self._ledger.note("mend", [each for each in entries if each.fault])
        for entry in entries:
            entry.fault = None
        await self._outlast_delays(entries)

    async def _outlast_delays(self, entries: list[Entry]) -> None:
        until_ms = max((each.may_wait_until_ms for each in entries), default=0)
        await asyncio.sleep(max(0, until_ms - self._ledger.now_ms()) / 1_000)

    async def _finish(self, promise: str, entries: list[Entry]) -> None:
        async def missing() -> list[Entry]:
            return [each for each in entries if each.is_due]

        await self._work(promise, missing)

    async def _work(self, promise: str, missing: Missing, *, may_flow: bool = True) -> None:
        """Let the consumers work until nothing is missing, and then check the figures."""
        self._ledger.note("phase", f"that may show: {promise}")
        flow = f"flow-{len(self._ledger.entries)}" if may_flow and self._rng.random() < 0.5 else None
        self._crew.start()
        starved = await self._watch(missing, flow)
        if starved:
            self._ledger.report(promise, f"{len(starved)} events wait in vain, first {starved[0]}")
        await self._crew.stop()
        await self._check_figures()
        if starved:
            raise Starved

    async def _watch(self, missing: Missing, flow: str | None) -> list[Entry]:
        """Return what is still missing when the bound is reached, or when deliveries have ceased."""
        ledger = self._ledger
        seen = ledger.tally["delivery"]
        limit = seen + self._bound()
        seen_ms = ledger.now_ms()
        crashes = self._rng.randint(1, 2) if self._rng.random() < self._plan.crash_rate else 0
        while (waiting := await missing()) and seen <= limit and ledger.now_ms() - seen_ms < SILENCE_MS:
            if flow is not None:
                await self._keep_flowing(flow)
            await asyncio.sleep(self._rng.randint(1, LOOK_MS) / 1_000)
            self._crew.raise_errors()
            if crashes and self._rng.random() < 0.15:
                crashes -= 1
                await self._crew.crash()
            if self._rng.random() < 0.2:  # A long list takes most of a run's time.
                await check_parked(self._crew.store.subscriptions, ledger)
            if ledger.tally["delivery"] > seen:
                seen = ledger.tally["delivery"]
                seen_ms = ledger.now_ms()
        return waiting

    def _bound(self) -> int:
        """Return how many deliveries a phase may take.

        Each unfinished event needs one, and may have to let a retry go first. Each bad event needs three, of which
        each may be passed by other events. While one consumer is slow, the others make many deliveries.
        """
        unfinished = [each for each in self._ledger.entries.values() if each.state != "done"]
        bad = sum(each.fault is not None for each in unfinished)
        needed = 2 * (len(unfinished) + FLOW_EVENTS) + 3 * bad * (self._plan.passes + self._plan.batch)
        return SLACK * needed * self._plan.consumers

    async def _check_figures(self) -> None:
        await check_lag(self._crew.store.subscriptions, self._ledger)
        await check_failing(self._crew.store.subscriptions, self._ledger)
