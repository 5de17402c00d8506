"""Runs one round with the public client: writers, a consumer that sometimes fails, and an operator.

The operator replays parked events and scavenges, never with `force`. A policy would not be enough, because it acts only
every ten seconds, and a leader in the lab seldom lives much longer.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, Final, TypeVar

from shoal.errors import EventParked, NotFound, Unavailable
from shoal.store.api import Store
from shoal.types import Delivered, NewEvent
from shoal_host.lab.rounds import SURE_RECORDS, HandlerCall, RoundRecord, StreamHistory

T = TypeVar("T")

LOSSES: Final = "$retention"
PATIENCE_S: Final = 45.0
"""How long the subscription may stay busy before the last replay, and after it. This outlasts a consumer's timeout."""
_STREAMS: Final = 3
_EVENTS: Final = 1_000
"""A round ends after about this many events, so that its record stays small."""
_OPTIONS: Final[dict[str, Any]] = {
    "ordered": True,
    "pool_size": 2,
    "ack_timeout_ms": 5_000,
    "max_retries": 3,  # enough that the faults alone park no event
    "backoff_ms": [20],
}
_FAILURES: Final = {0: 960, 1: 15, 2: 10, 4: 8, 5: 4, 9: 3}
"""How often the handler fails at an event, and the weight of each number. Four failures park the event."""
_BATCHES: Final = (1, 1, 2, 3, 8)
_KEPT_VERSIONS: Final = (1, 3, 10, 20, 40, 40)
_REPLAY_PROBABILITY: Final = 0.3
_WORK_S: Final = 0.01
_PAUSE_S: Final = 0.2
_WAIT_MS: Final = 200


class PlannedFailure(Exception):
    """The handler fails on purpose."""


async def patiently(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until the cluster serves it. The call must be safe to repeat."""
    while True:
        try:
            return await call()
        except Unavailable:  # Outages are what the lab causes, and the report shows them.
            await asyncio.sleep(_PAUSE_S)


class RoundRunner:
    """One round of the subscription `name`. `healed` is set once the lab injects no more faults."""

    def __init__(
        self, store: Store, name: str, seed: int, healed: asyncio.Event, now_us: Callable[[], int]
    ) -> None:
        self._store = store
        self._name = name
        self._seed = seed
        self._healed = healed
        self._now_us = now_us
        streams = {f"{name}-{number}": StreamHistory() for number in range(1, _STREAMS + 1)}
        self._record = RoundRecord(name, streams, begin_us=now_us())
        self._is_ending = False
        """Whether the writers and the failures have stopped."""
        self._position = 0
        """The highest position that was appended."""
        self._seen_parked: set[int] = set()

    async def run(self) -> RoundRecord:
        """Run the round until it is long enough, enough is lost or the faults are healed, and return what happened."""
        subscriptions = self._store.subscriptions
        subscribe = partial(subscriptions.subscribe, "event_pattern", f"{self._name}-*", self._name, _OPTIONS)
        stack = AsyncExitStack()
        consumer = await patiently(lambda: stack.enter_async_context(subscribe()))
        try:
            async with asyncio.TaskGroup() as group:
                consuming = group.create_task(consumer.run(self._handle))
                await self._exercise()
                await self._replay_the_rest()
                await self._note_the_end()
                consuming.cancel()
        finally:
            with suppress(Unavailable):  # The manual allows this for a consumer that stops during an outage.
                await stack.aclose()
        with suppress(NotFound):  # An attempt without a response may have deleted it.
            await patiently(partial(subscriptions.unsubscribe, self._name))
        return self._record

    def _rng(self, role: str) -> random.Random:
        return random.Random(f"{self._seed} {role}")  # noqa: S311 - the same seed must give the same choices

    async def _exercise(self) -> None:
        rng = self._rng(self._name)
        # The other half is left for the policy, which can cause a loss in each stream at any time.
        enough = await self._last_loss() + SURE_RECORDS // 2
        async with asyncio.TaskGroup() as group:
            for stream_id in self._record.streams:
                group.create_task(self._write(stream_id))
            while not (self._healed.is_set() or self._is_long) and await self._last_loss() < enough:
                await asyncio.sleep(2 * _PAUSE_S * rng.random())
                if rng.random() < _REPLAY_PROBABILITY:
                    await self._replay()
                await self._scavenge(rng.choice([*self._record.streams]), rng.choice(_KEPT_VERSIONS))
            self._is_ending = True

    @property
    def _is_long(self) -> bool:
        return sum(each.appended for each in self._record.streams.values()) >= _EVENTS

    async def _write(self, stream_id: str) -> None:
        rng = self._rng(stream_id)
        stream = self._record.streams[stream_id]
        while not self._is_ending:
            planned = rng.choices([*_FAILURES], [*_FAILURES.values()], k=rng.choice(_BATCHES))
            events = [
                NewEvent("lab_tried", {"failures": failures}, event_id=f"{stream_id}-{version}")
                for version, failures in enumerate(planned, stream.appended)
            ]
            done = await patiently(
                partial(self._store.streams.append, stream_id, stream.appended - 1, events)
            )
            stream.appended += len(events)
            self._position = max(self._position, done.position)
            await asyncio.sleep(2 * _PAUSE_S * rng.random())

    async def _handle(self, event: Delivered) -> None:
        calls = self._record.streams[event.stream_id].calls
        highest = max((call.version for call in calls if not call.failed), default=-1)
        # A later removal would hide that this event has passed one that was still stored.
        first_version = await self._first_version(event.stream_id) if event.version > highest + 1 else 0
        await asyncio.sleep(_WORK_S)
        tries = sum(call.version == event.version for call in calls)
        failed = not self._is_ending and tries < event.data["failures"]
        calls.append(HandlerCall(event.version, failed, first_version, self._now_us()))
        if failed:
            raise PlannedFailure("the lab fails on purpose")

    async def _replay(self) -> None:
        subscriptions = self._store.subscriptions
        parked = await patiently(partial(subscriptions.parked, self._name, count=None))
        self._seen_parked.update(event.position for event in parked)
        if await patiently(partial(subscriptions.replay_parked, self._name)):
            self._record.replays += 1

    async def _scavenge(self, stream_id: str, kept: int) -> None:
        if not self._record.streams[stream_id].appended:
            return
        scavenge = partial(
            self._store.streams.scavenge, stream_id, keep_versions=kept, require_snapshot=False
        )
        done = await patiently(scavenge)
        self._record.scavenged += done.events
        self._record.held += bool(done.held_by)

    async def _replay_the_rest(self) -> None:
        """Replay until all is settled. A fault can park an event again, but without faults one replay must do."""
        while not self._healed.is_set():
            if await self._is_settled(self._position):
                return
            await self._replay()
            await asyncio.sleep(_PAUSE_S)
        await self._until_idle()
        await self._replay()
        await self._until_idle()

    async def _until_idle(self) -> None:
        """Wait until each event is settled or waits for a replay."""
        subscriptions = self._store.subscriptions
        with suppress(TimeoutError):  # The checks report what is left.
            async with asyncio.timeout(PATIENCE_S):
                while True:
                    stats = await patiently(partial(subscriptions.stats, self._name))
                    if not stats.lag:
                        return
                    await asyncio.sleep(_PAUSE_S)

    async def _note_the_end(self) -> None:
        record = self._record
        stats = await patiently(partial(self._store.subscriptions.stats, self._name))
        record.parked = stats.parked
        record.lag = stats.lag
        for stream_id, stream in record.streams.items():
            stream.first_version = await self._first_version(stream_id) if stream.appended else 0
        record.seen_parked = len(self._seen_parked)
        record.end_us = self._now_us()

    async def _is_settled(self, position: int) -> bool:
        try:
            await self._store.subscriptions.wait_for(self._name, position, _WAIT_MS)
        except (EventParked, Unavailable):
            return False
        return True

    async def _first_version(self, stream_id: str) -> int:
        read = partial(self._store.streams.read, stream_id, count=1, consistency="linearizable")
        return (await patiently(read))[0].version

    async def _last_loss(self) -> int:
        return await patiently(partial(self._store.streams.get_version, LOSSES))
