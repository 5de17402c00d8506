"""Follows a salvage or a restore that a board carries out."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

from shoal.errors import DiskFull, Unavailable
from shoal.firmware.device import SalvageStatus
from shoal_host.admin.device_client import DeviceClient
from shoal_host.terminal.exits import UNAVAILABLE, Failure

T = TypeVar("T")
Show = Callable[[str, int, int], None]
"""Shows progress: the name of the step, how much is done, and the total, which is 0 if it is unknown."""

POLL_S: Final = 1.0
SILENCE_S: Final = 600.0
"""How long a board may be unreachable, which is long enough for a restart with a check of its file system."""
START_S: Final = 300.0


class BoardJob:
    """Reaches a board on whichever port responds, because its node stops and starts during the job."""

    def __init__(self, client: DeviceClient, status: SalvageStatus, show: Show, if_silent: str) -> None:
        others = (client.at_port(port) for port in (status.repair_port, status.node_port))
        self._clients = [client, *(other for other in others if other.url != client.url)]
        self._show = show
        self._if_silent = if_silent

    async def ask(self, call: Callable[[DeviceClient], Awaitable[T]]) -> T:
        """Make a call that is safe to repeat. Raises Failure if the board stays silent for `SILENCE_S`."""
        deadline_s = time.monotonic() + SILENCE_S
        while True:
            for _ in range(len(self._clients)):
                try:
                    return await call(self._clients[0])
                # DiskFull is a kind of Unavailable, but the board has responded, so another port would not help.
                except DiskFull:
                    raise
                except Unavailable as error:
                    if time.monotonic() >= deadline_s:
                        raise Failure(
                            f"the board does not respond ({error}); {self._if_silent}", UNAVAILABLE
                        ) from error
                    self._clients.append(self._clients.pop(0))
            self._show("waiting for the board to respond", 0, 0)
            await asyncio.sleep(POLL_S)

    async def upload(self, file: Path | BinaryIO, name: str) -> str:
        """Upload a backup, and return its SHA-256."""
        return await self.ask(
            lambda client: client.upload(
                "/backups", file, lambda done, total: self._show(f"sending {name}", done, total)
            )
        )

    async def result(self, path: str) -> SalvageStatus:
        """Wait until the job at `path` is not running."""
        while (status := await self.ask(lambda each: each.get(path, SalvageStatus))).state == "running":
            self._show(status.step, status.done, status.total)
            await asyncio.sleep(POLL_S)
        return status

    async def node_starts(self) -> bool:
        """Return whether the node becomes ready within `START_S`."""
        deadline_s = time.monotonic() + START_S
        while not (await self.ask(DeviceClient.status)).system.store_ready:
            if time.monotonic() >= deadline_s:
                return False
            self._show("starting the node", 0, 0)
            await asyncio.sleep(POLL_S)
        return True
