"""The system status that a board's init process reports."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from shoal.firmware.layout import Slot
from shoal.firmware.release import Release

REPAIR_PORT: Final = 4592
"""The port on which the agent serves its API directly while a board needs repair."""

CLEAN_EXIT: Final = "exit code 0"
"""The `last_exit` of a process that ended without an error."""

DataState = Literal["ok", "full", "read-only", "missing"]


class CrashNote(msgspec.Struct, frozen=True):
    """The reason for a reset of the board, and the last log lines before the reset.

    `time_s` is from the board's clock, which may be wrong.
    """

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

    `problems` says what is wrong and how to fix it. If `repair` is true, the board no longer tries to recover by
    rebooting, and waits for an operator. `store_ready` is true while the store is running and has sent a recent
    heartbeat.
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
