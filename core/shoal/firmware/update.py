"""The status that a board reports about its firmware updates."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

TRIAL_S: Final = 600
"""A new version must prove that it works within this time after boot, or the board rolls back."""

Phase = Literal["idle", "installing", "installed", "trying"]


class Firmware(msgspec.Struct, frozen=True):
    """A version of the firmware.

    `sha256` is the hash of the bundle that installed it, or null if the version was flashed directly to the card.
    """

    version: str
    feature_level: int
    sha256: str | None = None


class UpdateFailure(msgspec.Struct, frozen=True):
    """The record of a failed update. `number` is its sequence number among the board's failed updates.

    If `booted` is true, the board tried the version and fell back to the previous one. If `banned` is true, the board
    refuses to install the same bundle again unless forced.
    """

    number: int
    firmware: Firmware
    reason: str
    booted: bool
    banned: bool
    log: str = ""


class UpdateStatus(msgspec.Struct, frozen=True):
    """The state of a board's firmware updates. `pending` is the new version, and `phase` is its state.

    - `installing`: it is being written, and `percent` shows the progress.
    - `installed`: it waits for a restart.
    - `trying`: it is running but not yet confirmed, and `waiting_for` says why.

    `previous` is the version that a rollback would boot. `failures` lists the latest failures, oldest first.
    `app_required` is true while the version on trial is kept only if the user's program runs.
    """

    phase: Phase
    running: Firmware
    pending: Firmware | None
    previous: Firmware | None
    failures: tuple[UpdateFailure, ...]
    percent: int = 0
    waiting_for: str = ""
    app_required: bool = False
