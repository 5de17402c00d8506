"""The stored record of a board's firmware updates.

Both the old and the new firmware read this record, so fields may be added but never changed or removed.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from shoal.firmware.layout import Slot
from shoal.firmware.status import CrashNote
from shoal.firmware.update import Firmware, UpdateFailure

AppState = Literal["unknown", "running", "finishing", "stopped"]
"""How the user's program behaved before an update.

`finishing` means that the program exits without an error and is then restarted. `stopped` means that it keeps failing,
or is not installed. `unknown` means that the previous firmware did not record the state.
"""


class Connectivity(msgspec.Struct, frozen=True):
    """The board's network connectivity. An update is rolled back only if it has less than the old firmware had."""

    network: bool = False
    peers: frozenset[str] = frozenset()
    quorum: bool = False


class FailedCheck(msgspec.Struct, frozen=True):
    """A failed health check of newly installed firmware.

    `own_fault` is true if the firmware is to blame, and false if the cause may lie elsewhere.
    """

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
