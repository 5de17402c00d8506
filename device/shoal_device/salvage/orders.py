"""The agent's part of a salvage or a restore: it checks a request, leaves an order for init, and reports on it."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path
from typing import Final

import msgspec

from shoal.base.address import split_address
from shoal.errors import AlreadyExists, DiskFull, InvalidRequest, StorageError
from shoal.firmware.device import SALVAGE_BACKUPS, SalvageStatus, StartRestore, StartSalvage
from shoal.firmware.layout import MIB
from shoal.firmware.status import SystemStatus
from shoal.firmware.update import UpdateStatus
from shoal.security.tokens import Token, TokenFile
from shoal.system.durable import sync_directory, write_durably
from shoal_device import repair
from shoal_device.paths import BoardPaths
from shoal_device.salvage.records import Order, read_order, read_record, store_config
from shoal_device.uploads import RESERVE_BYTES, Uploads

_BACKUP_BYTES: Final = 2**40
"""In practice, the free space limits the size of a backup."""
_WRITABLE: Final = frozenset({"ok", "full"})
_ELSEWHERE: Final = (
    "follow 'Replace a worn card' in `shoal manual operate/cards`, and salvage the data on the new card"
)


def backup_uploads(paths: BoardPaths) -> Uploads:
    """Return the backups that were uploaded for the next salvage."""
    return Uploads(paths.salvage_backups, max_bytes=_BACKUP_BYTES, max_files=SALVAGE_BACKUPS)


def admin_token(data_dir: Path, token_id: str) -> Token:
    """Return the valid admin token for all streams that has this id. Raises InvalidRequest, ConfigError."""
    for token in TokenFile(data_dir).tokens():
        if token.id == token_id and token.grants("admin") and not token.streams:
            return token
    raise InvalidRequest(
        f"the board has no admin token with the id {token_id!r}, so a salvage could lock you out: use another token",
        pointer="token_id",
    )


class SalvageOrders:
    """Accepts orders for a salvage. All methods block, are thread-safe, and may raise ShoalError or OSError."""

    def __init__(self, paths: BoardPaths) -> None:
        self._paths = paths
        self._lock = threading.Lock()
        self.backups = backup_uploads(paths)

    def status(self, system: SystemStatus, *, of_restore: bool = False) -> SalvageStatus:
        """The state of the latest salvage, or of the latest restore."""
        found = self._latest(of_restore=of_restore)
        if found.state == "running" and system.data not in _WRITABLE:
            found = SalvageStatus("failed", found.id, error=_unwritable(system))
        node_port = split_address(store_config(self._paths).listen)[1]
        return msgspec.structs.replace(found, node_port=node_port, repair_port=repair.port())

    def start(self, request: StartSalvage, system: SystemStatus, update: UpdateStatus | None) -> None:
        """Order a salvage. A refused request changes nothing, and the node keeps running."""
        paths = self._paths
        with self._lock:
            # A request with the id of the latest one is a retry.
            if self._latest().id == request.id:
                return
            self._require_idle()
            if paths.damaged_store.exists():
                raise AlreadyExists(
                    "the board has been salvaged, and still has the damaged directory: `shoal device salvage --report` "
                    "shows the result. Before another salvage, run `shoal device salvage --delete-damaged`"
                )
            _require_ready(system, update)
            # The job needs this token, so refuse a wrong id now, while the node is still running.
            admin_token(paths.store, request.token_id)
            if not request.alone:
                self._require_single()
            self._require_space([self.backups.file(each) for each in request.backups])
            if not request.check_only:
                self._place(request)

    def start_restore(self, request: StartRestore, system: SystemStatus, update: UpdateStatus | None) -> None:
        """Order a restore. A refused request changes nothing, and the node keeps running."""
        from shoal.salvage.run import replaceable_node

        with self._lock:
            if self._latest(of_restore=True).id == request.id:
                return
            self._require_idle()
            _require_ready(system, update)
            # This raises InvalidRequest if a restore must not replace this node's data.
            replaceable_node(store_config(self._paths))
            # The upload holds the backup's files one after another, and `sizes` are their lengths. The unpacked files
            # and the new databases each need at least that much space.
            missing = 2 * sum(request.sizes) + RESERVE_BYTES - shutil.disk_usage(self._paths.data).free
            if missing > 0:
                raise DiskFull(
                    f"the restore needs at least {missing // MIB + 1} MiB more on the card: use a larger one, or "
                    "delete data that was set aside, with `shoal device salvage --delete-damaged`"
                )
            # Without an upload, the request only asks whether the board would refuse.
            if request.sha256 is not None:
                if _size(self.backups.file(request.sha256)) != sum(request.sizes):
                    raise InvalidRequest("the sizes must add up to that of the upload", pointer="sizes")
                if self._paths.before_restore(request.id).exists():
                    raise AlreadyExists("an earlier restore had this id: choose another")
                self._place(request)

    def _place(self, request: StartSalvage | StartRestore) -> None:
        """Write the order, upon which init stops the node and starts `shoal_device.salvage.job`."""
        paths = self._paths
        # The job renames directories, and may be restarted midway. The inode then still identifies the old data.
        order = Order(request, paths.store.stat().st_ino)
        paths.salvage.mkdir(0o700, exist_ok=True)
        sync_directory(paths.data)
        order.result_file(paths).unlink(missing_ok=True)
        write_durably(paths.salvage_order, msgspec.json.encode(order))

    def delete_damaged(self) -> None:
        """Delete the directories that were set aside, the reports and any uploaded backups."""
        with self._lock:
            self._require_idle()
            if self._paths.salvage.exists():
                shutil.rmtree(self._paths.salvage)

    def _latest(self, *, of_restore: bool = False) -> SalvageStatus:
        paths = self._paths
        file = paths.restore_result if of_restore else paths.salvage_result
        if (order := read_order(paths)) is not None and order.result_file(paths) == file:
            progress = read_record(paths.salvage_progress, SalvageStatus)
            if progress is not None and progress.id == order.request.id:
                return progress
            return SalvageStatus("running", order.request.id, "stopping the node")
        result = read_record(file, SalvageStatus) or SalvageStatus("none")
        aside = paths.before_restore(result.id) if of_restore else paths.damaged_store
        # A report is written before the directories are exchanged, and counts only afterwards.
        if result.state == "done" and not aside.exists():
            return SalvageStatus("none")
        return result

    def _require_idle(self) -> None:
        if self._paths.salvage_order.exists():
            raise AlreadyExists(
                "a salvage or a restore is running: `shoal device logs salvage` shows its steps"
            )

    def _require_single(self) -> None:
        # Imported late, because the agent runs all the time and rarely needs the storage code.
        from shoal.observe.advice import advise
        from shoal.observe.incidents import SalvageRequested
        from shoal.salvage.run import role_of
        from shoal.storage.node_setup import read_setup

        config = store_config(self._paths)
        if role_of(config) != "single":
            better = advise(SalvageRequested(), read_setup(config, "card"))
            refusal = (
                "this board is a member of a cluster, and only --alone makes it a new cluster of its own"
            )
            raise InvalidRequest(f"{refusal}. {better}" if better else refusal, pointer="alone")

    def _require_space(self, backups: list[Path]) -> None:
        sizes = [_size(each) for each in self._paths.store.rglob("*") if each.is_file()]
        # Beside the new files, a salvage keeps the rows of one store and of its backups in a temporary file.
        needed = sum(sizes) + max(sizes, default=0) + 2 * sum(map(_size, backups)) + RESERVE_BYTES
        free = shutil.disk_usage(self._paths.data).free
        if needed > free:
            raise DiskFull(
                f"a salvage needs {needed // MIB + 1} MiB for a new copy of the data and its temporary files, but "
                f"the card has only {free // MIB} MiB free: {_ELSEWHERE}, which must be larger"
            )


def _size(file: Path) -> int:
    try:
        return file.stat().st_size
    except FileNotFoundError:  # a running node removes old files
        return 0


def _unwritable(system: SystemStatus) -> str:
    return f"the data partition is {system.data}, so the board cannot salvage its data: {_ELSEWHERE}"


def _require_ready(system: SystemStatus, update: UpdateStatus | None) -> None:
    if system.data not in _WRITABLE:
        raise StorageError(_unwritable(system), outcome="not-applied")
    if "store" not in system.services:
        raise InvalidRequest("the board has no usable settings for its node: see `shoal device status`")
    if update is not None and update.phase == "trying":
        raise InvalidRequest(
            "the board's firmware is on trial, and the previous version may be unable to read the new data: "
            "keep this version with `shoal ota confirm` first"
        )
