"""Ends the requests that must not continue: the token was revoked, or the node shuts down or cannot serve reads.

A request can be ended only inside an `Interruptible` block, so a write never is once it has been proposed. One task of
the `Watchdog` checks all blocks. A block itself has no task and no timer, because every read passes through one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, cast

from shoal.base.futures import run_detached
from shoal.errors import ShoalError, ShuttingDown, Unavailable
from shoal.http.protocol import auth
from shoal.http.protocol.auth import Access, Authenticator

STUCK_CHECKS: Final = 10
"""After so many checks without a sign that the node gets new events, live responses end. An election takes fewer."""

_caller: Final[ContextVar[tuple[Watchdog | None, Access | None]]] = ContextVar("caller", default=(None, None))


class Watchdog:
    """Checks the `Interruptible` blocks of a server every `WATCH_S`, for as long as there are any.

    `keeps_up` returns whether the node gets its cluster's new events. It may take several seconds.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        closing: asyncio.Event,
        keeps_up: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._authenticator = authenticator
        self._closing = closing
        self._keeps_up = keeps_up
        self.blocks: dict[asyncio.Task[Any], Interruptible] = {}
        """The innermost block of each task."""
        self._watching: asyncio.Task[None] | None = None
        self._stuck_checks = 0

    def admit(self, access: Access | None) -> None:
        """Watch the blocks of the current request, which has `access`, or None if it needs no token."""
        _caller.set((self, access))

    def start(self) -> None:
        """Start the checks, unless they are running."""
        if self._watching is None or self._watching.done():
            self._watching = run_detached(self._watch)

    async def _watch(self) -> None:
        while not self._closing.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(auth.WATCH_S):
                    await self._end_revoked()
                    await self._closing.wait()
            self._end_stuck()
            if not self.blocks:
                return
        for block in self.blocks.values():
            if block.is_long:
                block.end(ShuttingDown("the node is shutting down: try again, here or at another node"))

    async def _end_revoked(self) -> None:
        if self.blocks and self._authenticator.stale:
            await self._authenticator.refresh()
        for block in self.blocks.values():
            if block.access is not None and (error := self._authenticator.why_invalid(block.access)):
                block.end(error)

    def _end_stuck(self) -> None:
        # Counting checks instead of seconds does not blame the cluster for a pause of this process.
        live = [block for block in self.blocks.values() if block.is_live]
        self._stuck_checks = self._stuck_checks + 1 if live else 0
        if self._stuck_checks > STUCK_CHECKS:
            for block in live:
                block.end(Unavailable("this node gets no new events: use another, and see `shoal status`"))
        if live:
            run_detached(self._probe)

    async def _probe(self) -> None:
        if self._keeps_up is None or await self._keeps_up():
            self._stuck_checks = 0


class Interruptible:
    """A `with` block that is safe to cancel. If the `Watchdog` ends the request, the block raises the reason.

    Every block ends if its token is revoked. A *long* one also ends at shutdown, which does not wait for it. A *live*
    one waits for new events, and also ends if the node gets none any more.
    """

    __slots__ = ("_error", "_outer", "_task", "_watchdog", "access", "is_live", "is_long")

    def __init__(self, *, is_long: bool = False, is_live: bool = False) -> None:
        self.is_long = is_long
        self.is_live = is_live
        # A server that checks no tokens, such as the agent's socket, has no watchdog.
        self._watchdog, self.access = _caller.get()
        self._task = cast("asyncio.Task[Any]", asyncio.current_task())
        self._outer: Interruptible | None = None
        self._error: ShoalError | None = None

    def __enter__(self) -> None:
        if (watchdog := self._watchdog) is not None:
            self._outer = watchdog.blocks.get(self._task)
            watchdog.blocks[self._task] = self
            watchdog.start()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._watchdog is None:
            return
        if self._outer is None:
            del self._watchdog.blocks[self._task]
        else:
            self._watchdog.blocks[self._task] = self._outer
        # If another cancellation remains, as for a lost connection, that one continues.
        if self._error is not None and not self._task.uncancel() and kind is asyncio.CancelledError:
            raise self._error

    def end(self, error: ShoalError) -> None:
        """Make the block raise `error`. Only the first call counts, so that the cleanup is not cancelled too."""
        if self._error is None:
            self._error = error
            self._task.cancel()
