"""The stored record of a board's updates. Both the old and the new version read it, so fields may only be added."""

from __future__ import annotations

from typing import Literal

import msgspec

from shoal.firmware.layout import Slot
from shoal.firmware.status import CrashNote
from shoal.firmware.update import Firmware, UpdateFailure

AppState = Literal["unknown", "running", "finishing", "stopped"]
"""How the user's program behaved before an update.

A `finishing` program ends without an error, and is started again. A `stopped` one keeps failing, or is not installed.
The state is `unknown` if the previous firmware did not record it.
"""


class Connectivity(msgspec.Struct, frozen=True):
    """A board's connectivity. A new version only has to regain the connectivity that the old version had."""

    network: bool = False
    peers: frozenset[str] = frozenset()
    quorum: bool = False


class FailedCheck(msgspec.Struct, frozen=True):
    """A reason not to keep the firmware on trial. `own_fault` is false if the cause may lie outside the firmware."""

    reason: str
    own_fault: bool
    log: str = ""


class Pending(msgspec.Struct, frozen=True):
    """An update in progress.

    `boot_id`, `contacts`, `app` and `last_crash` record the board's state just before it boots the new firmware.
    """

    slot: Slot
    firmware: Firmware
    stage: Literal["writing", "written", "restarting"]
    boot_id: str = ""
    contacts: Connectivity = Connectivity()
    last_crash: CrashNote | None = None
    objection: FailedCheck | None = None
    app: AppState = "unknown"


class UpdateRecord(msgspec.Struct, frozen=True):
    """The persistent state of a board's updates.

    `working` maps slots to the known-good firmware in them. `banned` lists the SHA-256 of each bundle that failed here.
    """

    working: dict[Slot, Firmware] = {}
    pending: Pending | None = None
    failures: tuple[UpdateFailure, ...] = ()
    banned: tuple[str, ...] = ()
