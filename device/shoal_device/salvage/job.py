"""`python -m shoal_device.salvage.job` carries out a salvage or a restore. Init runs it instead of the store.

The new directory is built beside the former one, and one atomic exchange puts it into place. After a power cut, init
starts the job again: before the exchange it starts over, and after the exchange it only tidies up. However the job
ends, it removes the order, so that the node starts again.
"""

from __future__ import annotations

import argparse
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from shoal.errors import ConfigError, ShoalError, StorageError
from shoal.firmware.device import Restored, SalvageStatus, StartRestore, StartSalvage
from shoal.firmware.provisioning import broker_input_name
from shoal.firmware.status import SystemStatus
from shoal.node.backups.replacement import Replacement, copy_kept_files, exchange
from shoal.node.backups.sealed import Sealed, is_sealed
from shoal.salvage.backups.left_out import former_node
from shoal.salvage.report import Report
from shoal.salvage.run import Progress, replaceable_node, salvage
from shoal.security.backup_key import keep_former_key, save_key
from shoal.security.tokens import TokenFile
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.generation import layout_of
from shoal.system.durable import move_durably, sync_directory, write_durably
from shoal.system.safe_output import print_line
from shoal_device.init.settings import saved_provisioning
from shoal_device.paths import BoardPaths
from shoal_device.salvage.orders import admin_token, backup_uploads
from shoal_device.salvage.records import AnyOrder, read_order, read_record, store_config

MAX_STARTS: Final = 5
"""After this many starts the job gives up, so that a job that always crashes cannot keep the node stopped."""
DISK_WAIT_S: Final = 20

_COPY_BYTES: Final = 256 * 1024
_PROGRESS_S: Final = 0.5


def carry_out(paths: BoardPaths, progress: Progress) -> None:
    """Carry out the order, from wherever an earlier start has stopped. The node must be stopped. Raises OSError."""
    # The order is the file in which the agent has left the accepted request.
    order = read_order(paths)
    if order is None:
        print_line("the order for a salvage is damaged, so it is dropped")
    elif not _is_exchanged(paths, order):
        try:
            _replace_store(paths, order, progress)
        except (ShoalError, OSError) as error:
            _give_up(paths, order, str(error))
            return
    # Since the exchange, this path holds the former data.
    if order is not None and paths.salvaged_store.exists():
        sync_directory(paths.data)
        _remove(paths.salvage_backups)  # this makes room for the keys
        if isinstance(order.request, StartRestore) and (key := order.request.backup_key):
            keep_former_key(paths.backup_key, key, paths.salvaged_store)
            save_key(paths.backup_key, key)
        move_durably(paths.salvaged_store, order.aside(paths))
    _remove(paths.salvage_backups)
    _remove_order(paths)


def _is_exchanged(paths: BoardPaths, order: AnyOrder) -> bool:
    """Return whether an earlier start has put the new directory into place.

    The former directory, which has `order.inode`, is then at the path `salvaged_store`, or already set aside.
    """
    other = paths.salvaged_store
    return order.aside(paths).exists() or (other.exists() and other.stat().st_ino == order.inode)


def _replace_store(paths: BoardPaths, order: AnyOrder, progress: Progress) -> None:
    """Build the new directory and exchange it with the damaged one. An error means that nothing was exchanged."""
    # Never reuse an earlier result: older firmware, which ignores the order, may have run the node in between.
    _remove(paths.salvaged_store)
    if order.starts >= MAX_STARTS:
        raise StorageError(f"the job was interrupted {MAX_STARTS} times: see `shoal device logs salvage`")
    counted = msgspec.structs.replace(order, starts=order.starts + 1)
    write_durably(paths.salvage_order, msgspec.json.encode(counted))
    request = order.request
    report = (
        _restored(paths, request, progress)
        if isinstance(request, StartRestore)
        else _salvaged(paths, request, progress)
    )
    # Write the result first, because a start after the exchange could not produce it again. The agent reports the job
    # as running for as long as the order exists.
    result = SalvageStatus("done", order.request.id, report=msgspec.to_builtins(report))
    write_durably(order.result_file(paths), msgspec.json.encode(result))
    exchange(paths.salvaged_store, paths.store)


def _restored(paths: BoardPaths, request: StartRestore, progress: Progress) -> Restored:
    config = store_config(paths)
    read_bytes = 0
    total_bytes = 2 * sum(request.sizes)  # each file is read for its check, and again for its content

    def advance(size: int) -> None:
        nonlocal read_bytes
        read_bytes = min(read_bytes + size, total_bytes)
        progress("restoring", read_bytes, total_bytes)

    progress("unpacking the backup", 0, 0)
    # The backup's files were uploaded one after another as a single file, which is named by its hash.
    files = _split(backup_uploads(paths).file(request.sha256 or ""), request.sizes)
    # A sealed file holds the node's secrets, encrypted with the backup key.
    secrets = [*filter(is_sealed, files)]
    sealed = Sealed(request.backup_key, secrets) if request.backup_key else None
    backups = [each for each in files if each not in secrets]
    # The constructor restores the events into the new directory. `complete` then adds the tokens and passwords.
    replacement = Replacement(backups, config, replaceable_node(config), paths.salvaged_store, advance)
    progress("adding the secrets", 0, 0)
    # These files belong to the node rather than to its events, and so must survive the exchange.
    copy_kept_files(paths.store, paths.salvaged_store)
    settings = saved_provisioning(paths)
    own_input = broker_input_name(settings) if settings and settings.mqtt_password else ""
    restored = replacement.complete(former_node(config), sealed, paths.salvaged_store, own_input)
    paths.broker_url.unlink(missing_ok=True)  # so that the agent gives the restored input this board's URL
    # List what the owner has to set up again. The agent itself looks after the input of the board's broker.
    set_again = [each for each in restored.set_again or () if not each.startswith(f"input {own_input}:")]
    if not paths.disk_approval.exists():
        set_again.append("the USB disk for backups: approve it with `shoal device disk`")
    if not paths.current_app.exists():
        set_again.append("your program, if you have one: run `shoal app push`")
    return msgspec.structs.replace(
        restored, former_data=str(paths.before_restore(request.id)), set_again=set_again
    )


def _split(joined: Path, sizes: tuple[int, ...]) -> list[Path]:
    files = [joined.with_name(f"file-{number + 1}") for number in range(len(sizes))]
    with joined.open("rb") as source:
        for file, size in zip(files, sizes, strict=True):
            with file.open("wb") as target:
                for start in range(0, size, _COPY_BYTES):
                    target.write(source.read(min(_COPY_BYTES, size - start)))
    return files


def _salvaged(paths: BoardPaths, request: StartSalvage, progress: Progress) -> Report:
    damaged = store_config(paths)
    if layout_of(damaged).other_directories:
        raise ConfigError("stores", "a store has its own directory: run `shoal salvage` on another computer")
    token = admin_token(paths.store, request.token_id)
    backups = [backup_uploads(paths).file(sha256) for sha256 in request.backups]
    target = msgspec.structs.replace(damaged, data_dir=paths.salvaged_store)
    if paths.disk_approval.exists():
        _await_disk(paths, progress)
        damaged = msgspec.structs.replace(damaged, backup_dir=paths.disk_backups)
    report = salvage(damaged, target, backups, Dependencies(installation="card"), progress)
    # A salvage may drop all tokens, so put back the admin token that the request names. Only an admin can make tokens,
    # so without it nobody could reach the board over the network.
    tokens = TokenFile(paths.salvaged_store)
    if token not in tokens.tokens():
        tokens.keep(token)
    return report


def _await_disk(paths: BoardPaths, progress: Progress) -> None:
    """After a power cut, the job starts before the agent has mounted the disk. The report warns of a missing one."""
    for waited_s in range(DISK_WAIT_S):
        if os.access(paths.disk_backups, os.R_OK):
            return
        progress("waiting for the USB disk", waited_s, DISK_WAIT_S)
        time.sleep(1)


def _give_up(paths: BoardPaths, order: AnyOrder, reason: str) -> None:
    print_line(f"the job failed: {reason}")
    try:
        # Delete first, because the card may be too full for the result.
        _remove(paths.salvaged_store)
        _remove(paths.salvage_backups)
        failed = SalvageStatus("failed", order.request.id, error=reason)
        write_durably(order.result_file(paths), msgspec.json.encode(failed))
    finally:
        _remove_order(paths)


def _remove(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)


def _remove_order(paths: BoardPaths) -> None:
    paths.salvage_order.unlink()
    sync_directory(paths.salvage)


def _publishing(paths: BoardPaths, order_id: str, monotonic: Callable[[], float]) -> Progress:
    """Return a function that logs each step, and publishes the progress for the agent."""
    last_step = ""
    due_s = 0.0

    def publish(step: str, done: int, total: int) -> None:
        nonlocal last_step, due_s
        if step != last_step:
            print_line(step)
        elif monotonic() < due_s:
            return
        last_step = step
        due_s = monotonic() + _PROGRESS_S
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
        order = read_order(paths)
        carry_out(paths, _publishing(paths, "" if order is None else order.request.id, time.monotonic))


if __name__ == "__main__":
    main()
