"""Requests a URL every minute while the node can write and notify, so that another service can tell if it cannot."""

from __future__ import annotations

import logging
from asyncio import get_running_loop, sleep
from collections.abc import Awaitable, Callable
from typing import Final

from shoal.features.alarms.notify.outbox import Outbox
from shoal.features.alarms.notify.sending import send
from shoal.outbound.urls import hide_secrets

INTERVAL_S: Final = 58.0
"""A little less than a minute, because Uptime Kuma by default allows 60 seconds and no delay."""
REPEAT_S: Final = 1.0
"""The pause before a failed request is repeated, which still fits into that minute."""
PAUSED_S: Final = 5.0
PATIENCE: Final = 5
"""How many beats must fail in a row for a finding, so that a router that restarts makes none."""
_PAUSED: Final = "the heartbeat is paused, because nothing can be written: see `shoal status`"
_UNHEARD: Final = "paused until a target of this alarm works again"

_log = logging.getLogger("shoal.alarms")


class Heartbeat:
    """The heartbeat of one alarm."""

    def __init__(self, url: str, can_write: Callable[[], Awaitable[bool]], outbox: Outbox) -> None:
        self.url = url
        self.shown = hide_secrets(url)
        self._error: str | None = None
        self._can_write = can_write
        self._outbox = outbox
        self._failures = 0

    @property
    def error(self) -> str | None:
        """Says that the heartbeat is paused because its alarm cannot notify, or else why its latest request failed."""
        return f"the heartbeat {self.shown}: {_UNHEARD}" if self._outbox.has_failed() else self._error

    @property
    def lasting_error(self) -> str | None:
        """The error, if it is more than a passing one."""
        return self._error if self._failures >= PATIENCE else None

    async def run(self) -> None:
        """Send requests until cancelled."""
        loop = get_running_loop()
        while True:
            began_s = loop.time()
            if (reason := await self.beat()) not in {None, _PAUSED, _UNHEARD}:
                await sleep(REPEAT_S)
                reason = await self.beat(is_repeat=True)
            pause_s = PAUSED_S if reason in {_PAUSED, _UNHEARD} else INTERVAL_S
            await sleep(began_s + pause_s - loop.time())

    async def beat(self, *, is_repeat: bool = False) -> str | None:
        """Send one request, and return why it failed or was not sent."""
        if not await self._can_write():
            return _PAUSED
        if self._outbox.has_failed():
            async with self._outbox.testing:  # a test in flight may show that a target works
                if self._outbox.has_failed():
                    return _UNHEARD
        reason = await send(self.url, None)
        error = reason and f"the heartbeat {self.shown}: {reason}"
        if error not in {None, self._error}:
            _log.warning("cannot send %s", error)
        self._error = error
        # A failed request and its repeat count as one failed beat.
        self._failures = self._failures + (not is_repeat) if error else 0
        return reason
