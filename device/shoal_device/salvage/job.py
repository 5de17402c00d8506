"""`python -m shoal_device.salvage.job` carries out the order for a salvage. Init runs it instead of the store.

The new directory is built beside the damaged one, and one atomic exchange puts it into place. After a power cut, init
starts the job again: before the exchange it starts over, and after the exchange it only tidies up. However the job
ends, it removes the order, so that the node starts again.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from shoal.errors import ConfigError, ShoalError, StorageError
from shoal.firmware.device import SalvageStatus
from shoal.firmware.status import SystemStatus
from shoal.salvage.report import Report
from shoal.salvage.run import Progress, salvage
from shoal.security.tokens import TokenFile
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.generation import layout_of
from shoal.storage.transfer.backup_file import BackupFile
from shoal.system.durable import move_durably, sync_directory, write_durably
from shoal.system.safe_output import print_line
from shoal_device.paths import BoardPaths
from shoal_device.salvage.orders import admin_token, backup_uploads
from shoal_device.salvage.records import Order, read_record, store_config

MAX_STARTS: Final = 5
"""After this many starts the job gives up, so that a job that always crashes cannot keep the node stopped."""
_PROGRESS_S: Final = 0.5
_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2


def carry_out(paths: BoardPaths, progress: Progress) -> None:
    """Carry out the order, from wherever an earlier start has stopped. The node must be stopped. Raises OSError."""
    order = read_record(paths.salvage_order, Order)
    if order is None:
        print_line("the order for a salvage is damaged, so it is dropped")
    elif not _is_exchanged(paths, order):
        try:
            _replace_store(paths, order, progress)
        except (ShoalError, OSError) as error:
            _give_up(paths, order, str(error))
            return
    if order is not None and paths.salvaged_store.exists():
        sync_directory(paths.data)
        move_durably(paths.salvaged_store, paths.damaged_store)
    _remove(paths.salvage_backups)
    _remove_order(paths)


def _is_exchanged(paths: BoardPaths, order: Order) -> bool:
    other = paths.salvaged_store
    return paths.damaged_store.exists() or (other.exists() and other.stat().st_ino == order.inode)


def _replace_store(paths: BoardPaths, order: Order, progress: Progress) -> None:
    """Build the new directory and exchange it with the damaged one. An error means that nothing was exchanged."""
    # Never reuse an earlier result: firmware that knows no orders may have run the node in between.
    _remove(paths.salvaged_store)
    if order.starts >= MAX_STARTS:
        raise StorageError(f"the salvage was interrupted {MAX_STARTS} times: see `shoal device logs salvage`")
    counted = msgspec.structs.replace(order, starts=order.starts + 1)
    write_durably(paths.salvage_order, msgspec.json.encode(counted))
    report = _build(paths, order, progress)
    result = SalvageStatus("done", order.request.id, report=msgspec.to_builtins(report))
    write_durably(paths.salvage_result, msgspec.json.encode(result))
    exchange(paths.salvaged_store, paths.store)


def _build(paths: BoardPaths, order: Order, progress: Progress) -> Report:
    damaged = store_config(paths)
    if layout_of(damaged).other_directories:
        raise ConfigError("stores", "a store has its own directory: run `shoal salvage` on another computer")
    token = admin_token(paths.store, order.request.token_id)
    backups = []
    for number, sha256 in enumerate(order.request.backups):
        progress("checking the backups", number, len(order.request.backups))
        backups.append(BackupFile(backup_uploads(paths).file(sha256)))
    target = msgspec.structs.replace(damaged, data_dir=paths.salvaged_store)
    report = salvage(damaged, target, backups, Dependencies(), progress)
    # Tokens are made only on the board, so without this one nobody could ever reach the board again.
    tokens = TokenFile(paths.salvaged_store)
    if token not in tokens.tokens():
        tokens.keep(token)
    return report


def _give_up(paths: BoardPaths, order: Order, reason: str) -> None:
    print_line(f"the salvage failed: {reason}")
    try:
        # Delete first, because the card may be too full for the result.
        _remove(paths.salvaged_store)
        _remove(paths.salvage_backups)
        failed = SalvageStatus("failed", order.request.id, error=reason)
        write_durably(paths.salvage_result, msgspec.json.encode(failed))
    finally:
        _remove_order(paths)


def _remove(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)


def _remove_order(paths: BoardPaths) -> None:
    paths.salvage_order.unlink()
    sync_directory(paths.salvage)


def exchange(first: Path, second: Path) -> None:
    """Exchange two names atomically. With two renames, init would create an empty store in between. Raises OSError."""
    rename = ctypes.CDLL(None, use_errno=True).renameat2
    if rename(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), _RENAME_EXCHANGE) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(first), None, str(second))


def _publishing(paths: BoardPaths, order_id: str, monotonic: Callable[[], float]) -> Progress:
    """Return a function that logs each step, and publishes the progress for the agent."""
    last_step, due_s = "", 0.0

    def publish(step: str, done: int, total: int) -> None:
        nonlocal last_step, due_s
        if step != last_step:
            print_line(step)
        elif monotonic() < due_s:
            return
        last_step, due_s = step, monotonic() + _PROGRESS_S
        status = SalvageStatus("running", order_id, step, done, total)
        write_durably(paths.salvage_progress, msgspec.json.encode(status))

    return publish


def _store_has_stopped(paths: BoardPaths) -> bool:
    system = read_record(paths.status, SystemStatus)
    return system is not None and "salvage" in system.services and "store" not in system.services


def main() -> None:
    """Run the job with the arguments of the command line."""
    parser = argparse.ArgumentParser(prog="python -m shoal_device.salvage.job", description=__doc__)
    parser.add_argument("--root", type=Path, required=True, help="root directory of the board")
    paths = BoardPaths(parser.parse_args().root)
    while not _store_has_stopped(paths):  # init kills a store that does not stop
        time.sleep(0.1)
    if paths.salvage_order.exists():
        order = read_record(paths.salvage_order, Order)
        carry_out(paths, _publishing(paths, "" if order is None else order.request.id, time.monotonic))


if __name__ == "__main__":
    main()
