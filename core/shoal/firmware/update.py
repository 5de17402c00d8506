"""The status that a board reports about its firmware updates."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

TRIAL_S: Final = 600
"""The time after boot within which a new version is either confirmed or abandoned."""

Phase = Literal["idle", "installing", "installed", "trying"]


class Firmware(msgspec.Struct, frozen=True):
    """A version of the firmware. `sha256` is the hash of its bundle, or null if the version was flashed."""

    version: str
    feature_level: int
    sha256: str | None = None


class UpdateFailure(msgspec.Struct, frozen=True):
    """Why a version is not running. `number` counts the failures of the board.

    With `booted`, the board tried the version and fell back. With `banned`, its bundle is refused unless it is forced.
    """

    number: int
    firmware: Firmware
    reason: str
    booted: bool
    banned: bool
    log: str = ""


class UpdateStatus(msgspec.Struct, frozen=True):
    """The state of updates.

    `pending` is the version that is being written (`installing`, up to `percent`), that waits for a restart
    (`installed`), or that runs and is not confirmed yet (`trying`, for the reason in `waiting_for`). `previous` is the
    version that a rollback starts. `failures` has the latest failures, oldest first.
    """

    phase: Phase
    running: Firmware
    pending: Firmware | None
    previous: Firmware | None
    failures: tuple[UpdateFailure, ...]
    percent: int = 0
    waiting_for: str = ""
