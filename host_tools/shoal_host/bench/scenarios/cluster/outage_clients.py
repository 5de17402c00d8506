"""Clients that append continuously while faults are injected, and record when each append is acknowledged."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from typing import Final

import msgspec

import shoal
from shoal.base.futures import cancel_and_wait
from shoal.client import RemoteStore
from shoal.errors import ShoalError
from shoal_host.bench.harness.workload import writer

CLIENTS: Final = 6
_BETWEEN_S: Final = 0.005
"""The pause between appends, so that clients on the same machine leave CPU time for the nodes."""


class Ack(msgspec.Struct, frozen=True):
    """An acknowledged append, with its start and end times from `time.monotonic`."""

    began: float
    ended: float


class AckLog:
    """The acknowledged appends of each client, and the errors of all clients."""

    def __init__(self, clients: int) -> None:
        self.acks: list[list[Ack]] = [[] for _ in range(clients)]
        self.errors: list[str] = []

    def first_after(self, start: float) -> float | None:
        """Return the seconds from `start` to the first ack of an append that began at or after `start`, or None."""
        found = [ack.ended for acks in self.acks for ack in acks if ack.began >= start]
        return min(found) - start if found else None

    def longest_silence(self, start: float, end: float) -> float:
        """Return the longest time that any single client went without an acknowledgement between `start` and `end`."""
        return max(silence([ack.ended for ack in acks], start, end) for acks in self.acks)

    def longest_outage(self, start: float, end: float) -> float:
        """Return the longest time between `start` and `end` in which no client at all received an acknowledgement."""
        return silence(sorted(ack.ended for acks in self.acks for ack in acks), start, end)

    def acknowledged(self, start: float, end: float) -> int:
        """Return the number of appends that were acknowledged between `start` and `end`."""
        return sum(start < ack.ended < end for acks in self.acks for ack in acks)


def silence(timestamps: Sequence[float], start: float, end: float) -> float:
    """Return the longest interval between `start` and `end` that contains none of the sorted `timestamps`."""
    inside = [start, *(timestamp for timestamp in timestamps if start < timestamp < end), end]
    return max(later - earlier for earlier, later in pairwise(inside))


@asynccontextmanager
async def clients(urls: Sequence[str]) -> AsyncIterator[AckLog]:
    """Run appending clients during the `with` block. The clients start out spread evenly over `urls`."""
    ack_log = AckLog(CLIENTS)
    stop = asyncio.Event()
    async with AsyncExitStack() as stack:
        tasks = []
        for number in range(CLIENTS):
            turned = [*urls[number % len(urls) :], *urls[: number % len(urls)]]
            store = await stack.enter_async_context(shoal.connect(*turned))
            tasks.append(asyncio.create_task(_append(store, f"client-{number}", ack_log, number, stop)))
        try:
            yield ack_log
            stop.set()
            await asyncio.gather(*tasks)
        finally:
            await cancel_and_wait(*tasks)


async def _append(
    store: RemoteStore, stream_id: str, ack_log: AckLog, number: int, stop: asyncio.Event
) -> None:
    """Append events until `stop` is set. After an error, switch to a new stream: the old one's version is unknown."""
    append = writer(store, stream_id)
    turn = 0
    while not stop.is_set():
        began = time.monotonic()
        try:
            await append()
        except ShoalError as error:
            ack_log.errors.append(f"{error.code}: {error}")
            turn += 1
            append = writer(store, f"{stream_id}-{turn}")
        else:
            ack_log.acks[number].append(Ack(began, time.monotonic()))
        await asyncio.sleep(_BETWEEN_S)
