"""What the first process of a board reports about the system."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from shoal.firmware.layout import Slot
from shoal.firmware.release import Release

REPAIR_PORT: Final = 4592
"""Where the agent answers by itself while a board needs repair."""

DataState = Literal["ok", "full", "read-only", "missing"]


class CrashNote(msgspec.Struct, frozen=True):
    """Why the board was reset, with the last lines of the log. `time_s` is by its own clock, which may be wrong."""

    reason: str
    version: str
    slot: Slot
    time_s: int
    uptime_s: int
    log: str = ""
    data: DataState = "ok"


class ServiceStatus(msgspec.Struct, frozen=True):
    """A supervised process. `pid` is None while it waits to be started again."""

    pid: int | None
    starts: int
    last_exit: str | None


class SystemStatus(msgspec.Struct, frozen=True):
    """The state of a board's operating system.

    `problems` says what is wrong and what to do about it. With `repair`, the board has stopped resetting itself and
    waits for a person. `store_ready` is true while the store runs and its heartbeat is fresh.
    """

    name: str
    release: Release
    slot: Slot
    boot_id: str
    data: DataState
    store_ready: bool
    repair: bool
    problems: tuple[str, ...]
    services: dict[str, ServiceStatus]
    crashes: tuple[CrashNote, ...]
    addresses: tuple[str, ...] = ()
