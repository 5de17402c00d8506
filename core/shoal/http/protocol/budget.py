"""The one memory budget for the bodies of all requests and responses of a server.

Each request has a `Share`, which it enlarges before it needs the memory. Requests that do not fit wait in line. A
request that needs more than the whole budget runs when all others have finished or are waiting.

The memory is in two pools. A share of up to `MODEST_BYTES` comes from the *reserve* while that has room, and then skips
the line. Any other share comes from the main budget, and is called *admitted*. Admitted shares that want to grow stand
first in line, and otherwise the order is that of arrival.

While requests wait, a timer cuts off the clients that hold memory and transfer too slowly (`Share.paced_by_client`).
"""

# A share is *incoming* while it only holds the raw body of a request. It will have to grow when that body is decoded.

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Final

from shoal.errors import TooBusy
from shoal.system.heap import trim_heap
from shoal.types import Limits

FREE_BYTES: Final = 32 * 1024
"""Bodies up to this size are not counted, so they never wait. The number of connections limits them."""
MODEST_BYTES: Final = 2 * 1024 * 1024
RESERVE_BYTES: Final = 4 * 1024 * 1024
"""Shares of up to `MODEST_BYTES` can use this reserve without waiting behind larger ones."""
WAIT_S: Final = 3.0
"""How long a request without a large share waits. This is less than the default timeout of the client."""
MAX_WAITING_BODIES: Final = 32
"""The limit on bodies that wait to be received. The buffers of each one's connection are full."""
TRANSFER_S: Final = 30.0
"""While requests are waiting, a client must be fast enough to transfer its share in this time."""
GRACE_S: Final = 2.0
"""How far a client may fall behind that speed."""
_TICK_S: Final = 0.25
_TRIM_BYTES: Final = 8 * 1024 * 1024


class NoMemory(TooBusy):
    """The budget has too little left for a request, which needs `needed_bytes`."""

    def __init__(self, needed_bytes: int) -> None:
        super().__init__(
            "other large requests and responses are using the node's memory: try again", retry_after_ms=1_000
        )
        self.needed_bytes = needed_bytes


@dataclass(slots=True, eq=False)
class _Waiter:
    share: Share
    size: int
    incoming: bool
    place: tuple[bool, int]
    """The sort key in the line: (whether the share is not admitted yet, its `arrival`)."""
    granted: asyncio.Future[None]


class MemoryBudget:
    """Decides which requests may use memory now. Use it from one event loop only.

    `trim` returns freed memory to the system. Large blocks do not reuse what many small ones have left in the heap.
    """

    def __init__(self, limits: Limits, trim: Callable[[], None] = trim_heap) -> None:
        self._trim = trim
        self.bytes_since_trim = 0
        self.capacity = 3 * max(limits.body_bytes, limits.page_bytes)
        """Enough for the three copies that exist of the largest body while it is stored."""
        self.used = 0
        """The size of all shares but those in the reserve."""
        self._reserve_used = 0
        # Incoming shares together have a lower limit. If they all wait to grow, one may exceed the budget while the
        # others keep their bodies in memory, and this limit keeps that excess small.
        self._incoming_capacity = limits.body_bytes
        self._holders: set[Share] = set()
        self._line: list[_Waiter] = []
        self._arrivals = count()
        self._ticker: asyncio.TimerHandle | None = None

    @property
    def waiting(self) -> int:
        """The number of requests that are waiting for memory."""
        return len(self._line)

    def take(self, share: Share, size: int, *, incoming: bool = False) -> bool:
        """Resize `share` if that is possible without waiting, and return whether it was."""
        if size > share.size and not self._fits_reserve(share, size):
            # An admitted share may pass the line if it would stand at its front anyway.
            is_first = not self._line or (share.admitted and self._line[0].place > (False, share.arrival))
            if not (is_first and self._fits(share, size, incoming=incoming)):
                return False
        self.assign(share, size, incoming=incoming)
        return True

    async def wait(self, share: Share, size: int, timeout_s: float | None, *, incoming: bool) -> None:
        """Wait in line until `share` has `size` bytes. Raises NoMemory."""
        if incoming and not share.admitted and sum(w.incoming for w in self._line) >= MAX_WAITING_BODIES:
            raise NoMemory(size)
        if not share.size:
            share.arrival = next(self._arrivals)
        # Admitted requests go first, because they release their memory only when they finish.
        place = (not share.admitted, share.arrival)
        waiter = _Waiter(share, size, incoming, place, asyncio.get_running_loop().create_future())
        insort(self._line, waiter, key=lambda each: each.place)
        self._grant()
        self._keep_ticking()
        try:
            await asyncio.wait({waiter.granted}, timeout=timeout_s)
        finally:
            if not waiter.granted.done():
                self._line.remove(waiter)
                self._grant()
        if not waiter.granted.done():
            raise NoMemory(size)

    def assign(self, share: Share, size: int, *, incoming: bool = False) -> None:
        """Set the size of `share`, whether or not it fits."""
        self._assign(share, size, incoming=incoming)
        self._grant()

    def _assign(self, share: Share, size: int, *, incoming: bool) -> None:
        in_reserve = self._fits_reserve(share, size)
        if share.admitted:
            self.used -= share.size
        else:
            self._reserve_used -= share.size
        if in_reserve:
            self._reserve_used += size
        else:
            self.used += size
        if not size:
            self._holders.discard(share)
        elif not share.size:
            self._holders.add(share)
            share.arrival = next(self._arrivals)
        if size > share.size and self.used > self.capacity // 2 and self.bytes_since_trim >= _TRIM_BYTES:
            self._trim_now()
        share.size = size
        share.admitted = not in_reserve
        share.incoming = incoming

    def _trim_now(self) -> None:
        self.bytes_since_trim = 0
        self._trim()

    def _fits_reserve(self, share: Share, size: int) -> bool:
        others = self._reserve_used - (0 if share.admitted else share.size)
        return size <= MODEST_BYTES and others + size <= RESERVE_BYTES

    def _fits(self, share: Share, size: int, *, incoming: bool) -> bool:
        """Whether `share` may grow to `size`, because there is space or because it would run alone."""
        others = [each for each in self._holders if each.admitted and each is not share]
        if sum(each.size for each in others) + size <= self.capacity and not (
            incoming and sum(each.size for each in others if each.incoming) + size > self._incoming_capacity
        ):
            return True
        # If all other holders are waiting too, none would ever free memory, so this share may exceed the budget.
        return {waiter.share for waiter in self._line}.issuperset(others)

    def _grant(self) -> None:
        """Serve the line in order. Only requests that fit into the reserve may overtake one that does not fit."""
        blocked = False
        for waiter in tuple(self._line):
            share = waiter.share
            size = waiter.size
            incoming = waiter.incoming
            if self._fits_reserve(share, size) or (
                not blocked and self._fits(share, size, incoming=incoming)
            ):
                self._line.remove(waiter)
                self._assign(share, size, incoming=incoming)
                waiter.granted.set_result(None)
            else:
                blocked = True

    def _keep_ticking(self) -> None:
        if self._line and self._ticker is None:
            self._ticker = asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        """Cut off the slow clients. Counting ticks instead of seconds does not blame them for a busy event loop."""
        self._ticker = None
        if self._line:
            self._trim_now()
        reserve_wanted = any(waiter.size <= MODEST_BYTES for waiter in self._line)
        for share in self._holders - {waiter.share for waiter in self._line}:
            # A share in the reserve holds up only the requests that are small enough for the reserve.
            if reserve_wanted or (self._line and share.admitted):
                share.fall_behind(_TICK_S)
        self._keep_ticking()


class Share:
    """The part of the budget that one request holds."""

    __slots__ = ("_cut_off", "_grace_s", "admitted", "arrival", "budget", "incoming", "size")

    def __init__(self, budget: MemoryBudget) -> None:
        self.budget = budget
        self.size = 0
        self.admitted = False
        """Whether the share is part of the main budget, and not of the reserve."""
        self.incoming = False
        """Whether the share is for a body that needs more memory later, to be decoded."""
        self.arrival = 0
        """A serial number, drawn when an empty share begins to wait or gets memory. Lower numbers go first."""
        self._cut_off: Callable[[], None] | None = None
        self._grace_s = 0.0
        """How much further the client may fall behind. Waiting requests use it up, and transferred bytes renew it."""

    def try_grow(self, size: int) -> bool:
        """Hold at least `size` bytes if that is possible without waiting, and return whether it was."""
        return size <= self.size or self.budget.take(self, size)

    async def grow(self, size: int, *, incoming: bool = False, patient: bool = False) -> None:
        """Wait until the share has at least `size` bytes. Raises NoMemory, unless the request is `patient`."""
        if not self.budget.take(self, max(size, self.size), incoming=incoming):
            # An admitted request can outwait every slow client, so that it is never starved.
            timeout_s = None if patient else TRANSFER_S + WAIT_S if self.admitted else WAIT_S
            await self.budget.wait(self, size, timeout_s, incoming=incoming)

    def keep(self, size: int) -> None:
        """Hold exactly `size` bytes, for memory that is already in use."""
        if size != self.size:
            self.budget.assign(self, size)
        self.budget.bytes_since_trim += size

    @contextmanager
    def paced_by_client(self, cut_off: Callable[[], None]) -> Iterator[None]:
        """Mark a transfer. `cut_off` is called once if the client is too slow while other requests are waiting."""
        self._cut_off = cut_off
        self._grace_s = GRACE_S
        try:
            yield
        finally:
            self._cut_off = None

    def transferred(self, size: int) -> None:
        """Note that the client has sent or received `size` more bytes."""
        self._grace_s = min(GRACE_S, self._grace_s + TRANSFER_S * size / max(self.size, 1))

    def fall_behind(self, seconds: float) -> None:
        """Note that other requests have waited for `seconds`."""
        self._grace_s -= seconds
        if self._cut_off is not None and self._grace_s <= 0:
            cut_off, self._cut_off = self._cut_off, None
            cut_off()
