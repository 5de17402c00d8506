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
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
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


class unless_silent:  # noqa: N801 - it is used like `asyncio.timeout`
    """Like `asyncio.timeout`, but the time begins again whenever the exchange moves.

    Within the block, `uses` and `moved` refer to `traffic`. By default, that is a part of the enclosing block's.
    """

    def __init__(self, limit_s: float, traffic: Traffic | None = None) -> None:
        self._limit_s = limit_s
        self._step_s = max(limit_s / LOOKS, _SHORTEST_STEP_S)
        self._traffic = traffic or Traffic(whole=_CURRENT.get())
        self._timeout = asyncio.timeout(None)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._token = _CURRENT.set(self._traffic)
        loop = asyncio.get_running_loop()
        self._began_s = loop.time()
        self._timer = loop.call_later(min(self._limit_s, self._step_s), self._look)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._timer.cancel()
        _CURRENT.reset(self._token)
        await self._timeout.__aexit__(kind, error, trace)

    def _look(self) -> None:
        if (left_s := self._traffic.left_s(self._limit_s, self._began_s)) > 0:
            self._timer = asyncio.get_running_loop().call_later(min(left_s, self._step_s), self._look)
        else:
            self._timeout.reschedule(0)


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
