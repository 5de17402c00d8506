"""The requests and responses of `/v1/device`, which a board's agent serves."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from shoal.firmware.status import SystemStatus
from shoal.firmware.update import UpdateStatus
from shoal.security.backup_key import KEY_PATTERN
from shoal.security.token_rules import ShownToken

SHA256_PATTERN: Final = "^[0-9a-f]{64}$"
SERVICE_PATTERN: Final = "^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$"
RANGE_PATTERN: Final = "^bytes ([0-9]{1,15})-([0-9]{1,15})/([0-9]{1,15})$"
CHUNK_BYTES: Final = 256 * 1024
"""The largest chunk of an upload."""
SALVAGE_BACKUPS: Final = 256
"""The largest number of backup files for one salvage."""

FileSystem = Literal["vfat", "exfat", "ext4"]


class DeviceStatus(msgspec.Struct, frozen=True):
    """The state of a board. `python` is a version such as `3.11`; `app` is the SHA-256 of the installed program.

    `update` is null if the card cannot be read. `compiled_packages` maps each of the program's packages that loads
    in only one version of Python to that version. It is null if the board's firmware is too old to report this.
    """

    system: SystemStatus
    python: str
    app: str | None
    update: UpdateStatus | None
    compiled_packages: dict[str, str] | None = None


class LogQuery(msgspec.Struct, frozen=True):
    """Returns the recent output of a service, which the board keeps in memory."""

    cursor: (
        Annotated[
            str, Meta(min_length=1, description="The cursor from a previous response, to continue from.")
        ]
        | None
    ) = None


class RestartQuery(msgspec.Struct, frozen=True):
    """Stops the board's services and restarts the board."""

    boot_id: (
        Annotated[
            str,
            Meta(min_length=1, description="Restart only if this is still the board's boot id."),
        ]
        | None
    ) = None


class RemoveAppQuery(msgspec.Struct, frozen=True):
    """Stops the user's program and removes it. Its events are kept."""

    home: Annotated[bool, Meta(description="Also delete the files in the program's home directory.")] = False


class LogText(msgspec.Struct, frozen=True):
    """A service's output. `skipped` is true if some output after the request's cursor was already discarded."""

    text: str
    cursor: str | None
    skipped: bool


class Upload(msgspec.Struct, frozen=True):
    """The progress of an upload. The next chunk must begin at `received_bytes`.

    `complete` is true once the file is stored durably and has the right SHA-256.
    """

    received_bytes: int
    complete: bool


class Install(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies the completed upload to install."""

    sha256: Annotated[str, Meta(pattern=SHA256_PATTERN)]


class InstallBundle(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies the uploaded bundle to install.

    `force` installs the bundle even if the board has banned it after a failed update. If `reboot` is false, the new
    version is tried at the next `POST /v1/device/reboot`.
    """

    sha256: Annotated[str, Meta(pattern=SHA256_PATTERN)]
    reboot: bool = True
    force: bool = False


class StartSalvage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Asks a board to replace its data directory with a salvaged one. Repeating a request's `id` changes nothing.

    `token_id` names the admin token that stays valid if the others have to be dropped. `backups` are the SHA-256
    digests of completed uploads. A member of a larger cluster is refused unless `alone` is true. With `check_only`,
    the board only says whether it would refuse.
    """

    id: Annotated[str, Meta(min_length=1, max_length=64)]
    token_id: Annotated[str, Meta(max_length=64)]
    backups: Annotated[
        tuple[Annotated[str, Meta(pattern=SHA256_PATTERN)], ...], Meta(max_length=SALVAGE_BACKUPS)
    ] = ()
    alone: bool = False
    check_only: bool = False


class StartRestore(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Asks a board to replace its data with a backup. Repeating a request's `id` changes nothing.

    The upload `sha256` holds the files of the backup one after another, and `sizes` are their lengths in bytes. Without
    `sha256`, the board only says whether it would refuse. With `backup_key`, the board opens the files of secrets
    among them, and adopts that key.
    """

    id: Annotated[str, Meta(pattern="^[0-9a-f]{1,32}$")]
    sizes: Annotated[tuple[Annotated[int, Meta(gt=0)], ...], Meta(min_length=1)]
    sha256: Annotated[str, Meta(pattern=SHA256_PATTERN)] | None = None
    backup_key: Annotated[str, Meta(pattern=KEY_PATTERN)] | msgspec.UnsetType = msgspec.UNSET


class LeftOutToken(ShownToken, frozen=True):
    """A token that a restore has read and not added."""

    reason: str


class Restored(msgspec.Struct, frozen=True):
    """The node whose data a restore has replaced, and the directory that has its former data.

    `tokens` were added. `set_again` names the secrets that are missing. `admin_token` is the text of a new token, if
    the node of the backup asked for one, and this node had none.
    """

    node_id: str
    cluster_id: str
    former_data: str
    tokens: list[ShownToken] = []
    set_again: list[str] = []
    left_out: list[LeftOutToken] = []
    admin_token: str | None = None


class SalvageStatus(msgspec.Struct, frozen=True):
    """The state of a board's latest salvage or restore. `done` and `total` measure the current `step`.

    `report` is what `shoal salvage --json` prints, or for a restore what `shoal restore --json` prints.
    After a failure, `error` says why, and the board has its former
    data directory. The board responds on `repair_port` while its node is stopped, and otherwise on `node_port`.
    """

    state: Literal["none", "running", "done", "failed"]
    id: str = ""
    step: str = ""
    done: int = 0
    total: int = 0
    report: dict[str, Any] | None = None
    error: str = ""
    node_port: int = 0
    repair_port: int = 0


class UsbDisk(msgspec.Struct, frozen=True):
    """A partition of a USB disk, or a disk without partitions. `file_system` is null if the board cannot use it."""

    id: str
    model: str
    size_bytes: int
    file_system: FileSystem | None


class UsbDisks(msgspec.Struct, frozen=True):
    """The disks that are plugged in, and the id of the `approved` one. `problem` says why that is not in use."""

    disks: tuple[UsbDisk, ...]
    approved: str | None
    problem: str | None


class ApproveDisk(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the one disk to which a board may write backups and archives."""

    id: Annotated[str, Meta(max_length=64)]
