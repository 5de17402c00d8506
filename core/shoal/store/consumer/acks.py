"""Collects a consumer's acks, and decides what follows when the store refuses one.

A lease can be lost in two ways. If the program has worked on the event for `ack_timeout_ms`, the next call raises
LeaseExpired, because the program must be changed. Any other lease was lost early, as at a change of leader. The program
can do nothing about that, so the loss is logged, and only an explicit `flush` raises it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from shoal.base.text import escape_controls
from shoal.errors import LeaseExpired
from shoal.types import Delivered

WAITING_ACKS: Final = 256
"""The maximum number of acks that a consumer buffers, unless its current batch of events is larger."""
ACK_AFTER_MS: Final = 100
REMEMBERED_LEASES: Final = 10_000
"""The maximum number of unsettled leases, and of lost ones, that a consumer remembers."""

_log = logging.getLogger(__name__)


class LostLeases:
    """The leases that a consumer of the subscription `name` has lost, and for how long its program has held each."""

    def __init__(self, name: str, now_ms: Callable[[], int]) -> None:
        self._name = name
        self._now_ms = now_ms
        self.ack_timeout_ms = 0
        self.advice = ""
        """Text for the end of the log message."""
        self.waited_ms = 0
        """The time that the consumer has spent on acks and outages, which is not the program's own work."""
        # These times have `waited_ms` taken off, so that their differences measure only the program's own work.
        self._held_since_ms: dict[str, int] = {}
        self._early: list[str] = []
        self._outlasted: list[str] = []

    def hand_out(self, event: Delivered) -> Delivered:
        """Note that the program begins to work on `event`, and return it. The iterating thread may call this."""
        self._held_since_ms[event.lease] = self._now_ms() - self.waited_ms
        return event

    def extended(self, lease: str) -> None:
        """Note that the program has another `ack_timeout_ms` for an event."""
        if lease in self._held_since_ms:
            self._held_since_ms[lease] = self._now_ms() - self.waited_ms

    def settled(self, leases: Iterable[str]) -> None:
        """Forget leases that the store has accepted or refused."""
        for lease in leases:
            self._held_since_ms.pop(lease, None)

    def trim(self) -> None:
        """Forget the oldest leases of a program that does not settle its events."""
        if (excess := len(self._held_since_ms) - REMEMBERED_LEASES) > 0:
            self.settled(list(islice(self._held_since_ms, excess)))

    def refused(self, events: Sequence[Delivered]) -> None:
        """Record that the store has refused the leases of `events`."""
        now_ms = self._now_ms() - self.waited_ms
        early = []
        for event in events:
            if now_ms - self._held_since_ms.pop(event.lease, now_ms) >= self.ack_timeout_ms:
                self._outlasted.append(event.lease)
            else:
                early.append(event)
        self._early += [event.lease for event in early]
        del self._early[:-REMEMBERED_LEASES]
        if early:
            _log.warning(
                "subscription %r: the lease on %s@%d%s has expired, so the work on it may be repeated. "
                "This is normal after a change of leader or a reset%s",
                *(self._name, escape_controls(early[0].stream_id), early[0].version),
                *(f" and {len(early) - 1} more" if early[1:] else "", self.advice),
            )

    def raise_outlasted(self) -> None:
        """Raise LeaseExpired, once, if the program has lost leases by its own slowness."""
        if self._outlasted:
            leases, self._outlasted = self._outlasted, []
            raise LeaseExpired(
                f"{len(leases)} events were acked after their leases expired, and will be delivered again. The work "
                f"outlasted ack_timeout_ms ({self.ack_timeout_ms} ms): call `extend`, use `run`, or raise that option",
                leases=leases,
            )

    def raise_any(self) -> None:
        """Raise LeaseExpired for all leases that were lost, and for which it has not been raised yet."""
        if self._early:
            leases = self._early + self._outlasted
            self._early = []
            self._outlasted = []
            raise LeaseExpired(
                f"{len(leases)} events were acked after their leases expired, and will be delivered again",
                leases=leases,
            )
        self.raise_outlasted()


class Acks:
    """Collects acks and sends them together. Acks that could not be sent are kept, because repeating them is safe."""

    def __init__(
        self, send: Callable[[list[str]], Awaitable[object]], now_ms: Callable[[], int], lost: LostLeases
    ) -> None:
        self._settle = send
        self._now_ms = now_ms
        self._lost = lost
        self._waiting: dict[str, Delivered] = {}
        self._idle_ms = now_ms()
        self._sending = asyncio.Lock()
        self.limit = WAITING_ACKS

    def idle(self) -> None:
        """Restart the timer that `due` checks. Call this method when no acks are waiting to be sent."""
        self._idle_ms = self._now_ms()

    def add(self, event: Delivered) -> bool:
        """Queue an ack. Returns True if the queued acks should be sent now, because they are many or old."""
        self._waiting[event.lease] = event
        return len(self._waiting) >= self.limit or self._now_ms() - self._idle_ms >= ACK_AFTER_MS

    def due(self, now_ms: int) -> bool:
        """Whether the queued acks have waited long enough and should be sent now."""
        return now_ms - self._idle_ms >= ACK_AFTER_MS and bool(self._waiting)

    async def send_waiting(self) -> None:
        """Send all waiting acks, and record those that the store refuses."""
        async with self._sending:
            while leases := list(self._waiting):
                await self._send(leases)
            self.idle()

    async def _send(self, leases: list[str]) -> None:
        """Send the acks for `leases` in one call.

        If any lease has expired, the store rejects the whole call. The acks for the other leases then stay queued.
        """
        try:
            await self._settle(leases)
        except LeaseExpired as error:
            named = set(error.facts.get("leases") or ())
            # If the error names none of these leases, all count as refused.
            leases = [lease for lease in leases if lease in named] or leases
            self._lost.refused([self._waiting[lease] for lease in leases])
        self._lost.settled(leases)
        for lease in leases:
            self._waiting.pop(lease, None)
