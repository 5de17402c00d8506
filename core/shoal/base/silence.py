"""Tells a slow connection from a dead one: a time limit measures silence, and not the whole transfer.

    async with unless_silent(30):
        uses(sock)
        while chunk := await read():
            moved()

Code that handles bytes calls `moved`. On Linux, `uses` lets the kernel's counters add what that code cannot see: bytes
that the peer has acknowledged, and those that a library or TLS has not passed on yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable
from contextvars import ContextVar
from functools import partial
from math import inf
from types import TracebackType
from typing import Any, Final

from shoal.base.portable.sockets import TcpCounts, tcp_counts

LOOKS: Final = 8
"""How often the kernel is asked within one limit. A quick exchange ends before the first time."""
TRIPS: Final = 4
"""Silence is no sign of failure before this many round trips, in which TCP repairs the loss of a packet."""
PACKET_BYTES: Final = 1_500
PIECE_BYTES: Final = 64 * 1024
_SHORTEST_STEP_S: Final = 0.01

_CURRENT: Final = ContextVar["Traffic | None"]("traffic", default=None)


class Traffic:
    """Knows when one exchange has last moved. All times are those of the event loop.

    - `whole` is a larger task, which moves whenever this exchange does. It lends this one its `trip_s`.
    - `later_bytes` returns how many bytes of other exchanges have followed this one on its connection.
    """

    def __init__(self, whole: Traffic | None = None, later_bytes: Callable[[], int] = int) -> None:
        self._loop = asyncio.get_running_loop()
        self.began_s = self.moved_s = self._looked_s = self._loop.time()
        self.trip_s = 0.0
        """The round-trip time, or 0 if it is unknown."""
        self.socket: Any = None
        self._whole = whole
        self._later_bytes = later_bytes
        self._counts: TcpCounts | None = None
        self._is_sending = False

    def uses(self, sock: Any) -> None:
        """Name the socket that carries the exchange from now on."""
        if sock is not self.socket:
            self.socket, self._counts = sock, None

    def moved(self, at_s: float | None = None) -> None:
        """Note that bytes have moved, by default just now."""
        self.moved_s = max(self.moved_s, self._loop.time() if at_s is None else at_s)
        if self._whole is not None:
            self._whole.moved(self.moved_s)

    @property
    def silent_s(self) -> float:
        """How long ago the exchange was last seen to move."""
        return self._loop.time() - self.moved_s

    def left_s(self, limit_s: float, since_s: float = 0.0) -> float:
        """Return in how many seconds the exchange will have been silent for `limit_s`, counted from `since_s` on.

        Call this at least `LOOKS` times within the limit.
        """
        now_s = self._loop.time()
        before, counts = self._counts, tcp_counts(self.socket)
        if counts is not None:
            # Date the bytes as early as they can have moved, so that a failure is never noticed late.
            if before is not None and (
                counts.received > before.received or (self._is_sending and counts.taken > before.taken)
            ):
                self.moved(max(self._looked_s, now_s - limit_s / LOOKS))
            # The kernel of a paused process acknowledges pings and later exchanges too, so only a transfer counts.
            self._is_sending = counts.unsent > 0 or counts.unacknowledged > self._later_bytes() + PACKET_BYTES
            self._counts, self._looked_s, self.trip_s = counts, now_s, counts.trip_s
        return max(self.moved_s, since_s) + max(limit_s, TRIPS * self._known_trip_s) - now_s

    @property
    def _known_trip_s(self) -> float:
        return self.trip_s or (self._whole._known_trip_s if self._whole else 0.0)  # noqa: SLF001 - the same class


class Watch:
    """Watches any number of exchanges for silence. They share a timer, which would cost more than a short call."""

    def __init__(self) -> None:
        self._watched: dict[Hashable, tuple[float, float, Callable[[], float], Callable[[], None]]] = {}
        """For each key, this has the time of the next look, the step between looks, and the two functions."""
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = inf

    def add(
        self, key: Hashable, limit_s: float, left_s: Callable[[], float], on_silence: Callable[[], None]
    ) -> None:
        """Call `left_s` at least `LOOKS` times within the limit, and call `on_silence` once when no time is left."""
        step_s = limit_s / LOOKS
        due_s = asyncio.get_running_loop().time() + step_s
        self._watched[key] = due_s, step_s, left_s, on_silence
        if due_s < self._due_s:
            self._look_at(due_s)

    def discard(self, key: Hashable) -> None:
        """Stop watching an exchange, if it is watched."""
        self._watched.pop(key, None)

    def close(self) -> None:
        """Stop the timer."""
        self._watched.clear()
        self._look_at(inf)

    def _look_at(self, due_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._due_s = due_s
        self._timer = None if due_s == inf else asyncio.get_running_loop().call_at(due_s, self._look)

    def _look(self) -> None:
        now_s = max(asyncio.get_running_loop().time(), self._due_s)  # a timer may run a little early
        for key, (due_s, step_s, left_s, on_silence) in [*self._watched.items()]:
            # The function of an earlier exchange may have discarded this one.
            if due_s > now_s or key not in self._watched:
                continue
            if (left := left_s()) > 0:
                self._watched[key] = (
                    now_s + min(left, max(step_s, _SHORTEST_STEP_S)),
                    step_s,
                    left_s,
                    on_silence,
                )
            else:
                del self._watched[key]
                on_silence()
        self._look_at(min((due_s for due_s, *_ in self._watched.values()), default=inf))


class unless_silent:  # noqa: N801 - it is used like `asyncio.timeout`
    """Like `asyncio.timeout`, but the time begins again whenever the exchange moves.

    Within the block, `uses` and `moved` refer to `traffic`. By default, that is a part of the enclosing block's.
    """

    def __init__(self, limit_s: float, traffic: Traffic | None = None) -> None:
        self._limit_s = limit_s
        self._watch = Watch()
        self._traffic = traffic or Traffic(whole=_CURRENT.get())
        self._timeout = asyncio.timeout(None)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._token = _CURRENT.set(self._traffic)
        left_s = partial(self._traffic.left_s, self._limit_s, asyncio.get_running_loop().time())
        self._watch.add(self, self._limit_s, left_s, partial(self._timeout.reschedule, 0))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._watch.close()
        _CURRENT.reset(self._token)
        await self._timeout.__aexit__(kind, error, trace)


def uses(sock: Any) -> None:
    """Name the socket of the enclosing `unless_silent`, if there is one."""
    if (traffic := _CURRENT.get()) is not None:
        traffic.uses(sock)


def moved() -> None:
    """Tell the enclosing `unless_silent`, if there is one, that bytes have moved just now."""
    if (traffic := _CURRENT.get()) is not None:
        traffic.moved()


async def pieces(body: bytes) -> AsyncIterator[memoryview]:
    """Yield a body to be sent. A connection that takes another piece has moved, which every system can tell."""
    for start in range(0, len(body), PIECE_BYTES):
        yield memoryview(body)[start : start + PIECE_BYTES]
        moved()
