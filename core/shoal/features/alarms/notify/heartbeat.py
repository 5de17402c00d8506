"""Requests a URL every minute while the node can write, so that another service can report when it cannot."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from shoal.features.alarms.notify.outbox import Outbox
from shoal.features.alarms.notify.sending import send
from shoal.outbound.urls import hide_secrets

INTERVAL_S: Final = 58.0
"""A little less than a minute, because Uptime Kuma by default allows 60 seconds and no delay."""
PAUSED_S: Final = 5.0
PATIENCE: Final = 5
"""How many requests must fail in a row for a finding, so that a router that restarts makes none."""
_PAUSED: Final = "the heartbeat is paused, because nothing can be written: see `shoal status`"

_log = logging.getLogger("shoal.alarms")


class Heartbeat:
    """The heartbeat of one alarm. `error` says why its latest request failed."""

    def __init__(self, url: str, can_write: Callable[[], Awaitable[bool]], outbox: Outbox) -> None:
        self.url, self.shown = url, hide_secrets(url)
        self.error: str | None = None
        self._can_write, self._outbox = can_write, outbox
        self._failures = 0

    @property
    def lasting_error(self) -> str | None:
        """The error, if it is more than a passing one."""
        return self.error if self._failures >= PATIENCE else None

    async def run(self) -> None:
        """Send requests until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            pause_s = PAUSED_S if await self.beat() == _PAUSED else INTERVAL_S
            await asyncio.sleep(began_s + pause_s - loop.time())

    async def beat(self) -> str | None:
        """Send one request, and return why it failed."""
        if not await self._can_write():
            return _PAUSED
        reason = await send(self.url, None)
        error = reason and f"the heartbeat {self.shown}: {reason}"
        if error not in {None, self.error}:
            _log.warning("cannot send %s", error)
        self.error, self._failures = error, self._failures + 1 if error else 0
        return reason
