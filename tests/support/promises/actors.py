"""Programs that use one store at the same time: producers, workers, readers and an operator."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Final

from shoal.base.futures import cancel_and_wait
from tests.support.promises.history import Leased
from tests.support.promises.observer import Action, Observer

STREAMS: Final = "abcd"
"""Workers are slow at the first stream, and only the last two are deleted, so that the others have long lives."""
REJECTIONS: Final[tuple[Action, ...]] = ("retry", "retry", "retry", "park", "skip")


class Actors:
    """The programs of one run. The seed decides their habits, as it does each of their calls."""

    def __init__(self, observer: Observer, rng: random.Random) -> None:
        self._observer = observer
        self._rng = rng
        self._options = observer.history.options
        self.consumers = "xyz"[: rng.randint(1, 3)]
        self._failure_rate = rng.choice((0.0, 0.1, 0.3))
        self._is_broken = self._happens(0.4)
        """Whether every event of the second stream fails."""
        self._slow_s = rng.choice((0.0, 0.05, 0.15))
        self._orders = count()
        self._is_stopping = False

    async def run(self, seconds: float) -> None:
        """Let all programs run, and wait for their last calls. Workers may still hold events afterwards."""
        observer = self._observer
        self._is_stopping = False
        following = asyncio.create_task(
            observer.follow(self._rng.randint(0, observer.head), partial(self._pause, 0.04))
        )
        habits = [
            (self._append, 0.06),
            (self._redeem_twice, 0.4),
            (self._remove, 0.3),
            (self._retain, 0.5),
            (self._attend_to_parked, 0.4),
            (self._attend_to_failing, 0.4),
            (self._read, 0.15),
            (self._watch_progress, 0.03),
            *((partial(self._work, name), 0.05) for name in self.consumers),
        ]
        async with asyncio.TaskGroup() as group:
            for action, pause_s in habits:
                group.create_task(self._repeat(action, pause_s))
            await asyncio.sleep(seconds)
            self._is_stopping = True
        if following.done():
            following.result()
        await cancel_and_wait(following)

    async def _repeat(self, action: Callable[[], Awaitable[None]], pause_s: float) -> None:
        while not self._is_stopping:
            await action()
            await self._pause(pause_s)

    async def _pause(self, most_s: float) -> None:
        await asyncio.sleep(self._rng.random() * most_s)

    def _happens(self, probability: float) -> bool:
        return self._rng.random() < probability

    # -- producers and readers -------------------------------------------------------------------

    async def _append(self) -> None:
        await self._observer.append(self._rng.choice(STREAMS), self._rng.randint(1, 3))

    async def _redeem_twice(self) -> None:
        """Redeem a voucher, and try that again and again while its event is being removed."""
        observer = self._observer
        voucher = f"voucher-{next(self._orders)}"
        await observer.append("v", voucher=voucher)
        await observer.append("v")
        await self._pause(0.1)
        removal = asyncio.create_task(observer.scavenge("v", 1, force=True))

        async def insist() -> None:
            while not removal.done():
                await observer.append("w", voucher=voucher)
                await self._pause(0.002)

        await asyncio.gather(removal, insist(), insist())

    async def _read(self) -> None:
        await self._observer.read(self._rng.choice((None, *STREAMS)))

    async def _watch_progress(self) -> None:
        if self._happens(0.3):
            await self._observer.is_idle()
        # A wait makes acknowledgements durable, so lazy ones would hardly occur if there was always one.
        elif self._options.ack_durability == "durable" or self._happens(0.1):
            await self._observer.wait_for(self._rng.choice((0, 200)), self._rng.choice((None, *STREAMS)))

    # -- the operator ----------------------------------------------------------------------------

    async def _remove(self) -> None:
        stream = self._rng.choice(STREAMS)
        if stream in STREAMS[2:] and self._happens(0.5):
            await self._observer.delete(stream, force=self._happens(0.7))
        else:
            await self._observer.scavenge(stream, self._rng.randint(1, 4), force=self._happens(0.2))

    async def _retain(self) -> None:
        await self._observer.retain(self._rng.choice(STREAMS), self._rng.randint(1, 4))

    async def _attend_to_parked(self) -> None:
        observer = self._observer
        if parked := (await observer.parked()).parked:
            one = self._rng.choice((parked[0], self._rng.choice(parked)))
            choices = (
                observer.replay,
                observer.replay,
                partial(observer.replay, one),
                partial(observer.discard, one),
            )
            await self._rng.choice(choices)()

    async def _attend_to_failing(self) -> None:
        if failing := await self._observer.failing():
            await self._observer.discard(self._rng.choice(failing))

    # -- workers ---------------------------------------------------------------------------------

    async def _work(self, consumer: str) -> None:
        """Work like `Consumer.run` for some pulls, with a task for each stream, and then perhaps leave."""
        lanes: dict[str, asyncio.Task[None]] = {}
        has_pool = self._happens(0.5)
        for _ in range(self._rng.randint(1, 8)):
            if lanes:
                await asyncio.wait(lanes.values(), timeout=0.02 if has_pool else None)
            for stream in [stream for stream, lane in lanes.items() if lane.done()]:
                lanes.pop(stream).result()
            if self._is_stopping:
                break
            batch = await self._observer.pull(
                consumer, self._rng.choice((1, 3, 10)), 0 if lanes else 30, [*lanes]
            )
            for stream in dict.fromkeys(each.event.stream for each in batch):
                own = [each for each in batch if each.event.stream == stream]
                lanes[stream] = asyncio.create_task(self._handle(own))
        # The lanes continue, so their answers come late, like those of a worker that has lost its connection.
        if self._happens(0.3):
            await self._observer.leave(consumer)
        await asyncio.gather(*lanes.values())

    async def _handle(self, events: list[Leased]) -> None:
        observer = self._observer
        for leased in events:
            await self._pause(self._slow_s if leased.event.stream == STREAMS[0] else 0.005)
            if self._is_stopping or self._happens(self._failure_rate / 10):
                return
            if self._happens(self._failure_rate / 10):
                await self._pause(2 * self._options.ack_timeout_ms / 1_000)
            if self._happens(0.05):
                await observer.extend(leased)
            fails = self._happens(self._failure_rate)
            action: Action = self._rng.choice(REJECTIONS) if fails else "ack"
            if self._is_broken and leased.event.stream == STREAMS[1]:
                action = "retry"
            is_accepted = await observer.answer(action, leased)
            if self._options.ordered and (action in ("retry", "park") or not is_accepted):
                return
