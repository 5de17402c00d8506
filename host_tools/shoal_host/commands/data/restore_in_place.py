"""`shoal restore --url` and `--service`: replace the data of a node that keeps its identity, keys and tokens."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path

from msgspec import UNSET

from shoal.firmware.device import Restored, StartRestore
from shoal.node.backups.sealed import Sealed, find_sealed, versions_in
from shoal.security.backup_key import read_key
from shoal.storage.backups.selection import open_files
from shoal.storage.transfer.backup_file import require_chain
from shoal.storage.transfer.pieces import joined_size, open_joined
from shoal_host.admin.board_restore import AGAIN, check_board, restore_board
from shoal_host.admin.device_client import with_device
from shoal_host.admin.salvage_output import explaining_failure, showing_progress
from shoal_host.arguments.options import Target
from shoal_host.terminal.exits import Failure, one_line
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.prompts import ask_yes_no
from shoal_host.terminal.risks import warn


def chosen_secrets(full_backup: Path, key_file: Path | None) -> Sealed | None:
    """Find the secrets that lie beside a backup, and check the key before anything is changed."""
    folder = full_backup.resolve().parent
    if key_file is None:
        if versions_in(folder):
            warn(
                [
                    f"{folder} also has tokens and secrets: to bring them back, restore that folder with --key-file"
                ]
            )
        return None
    sealed = find_sealed(folder, read_key(key_file))
    if not sealed.files:
        warn(
            [
                f"{folder} has no secrets: only a node with SHOAL_BACKUP_KEY_FILE writes them, into its own backup_dir"
            ]
        )
    return sealed


def onto_card(
    files: Sequence[Path], sealed: Sealed | None, target: Target, *, yes: bool, quiet: bool
) -> Restored:
    """Restore `files` onto the board at `target`."""
    _check(files)
    files = [*files, *(sealed.files if sealed else ())]
    request = StartRestore(
        secrets.token_hex(8), tuple(map(joined_size, files)), None, sealed.key if sealed else UNSET
    )
    # A day has too many files to upload each alone.
    with open_joined(*files) as joined, explaining_failure(after_ctrl_c=AGAIN):
        with showing_progress(quiet=quiet) as show:
            name = with_device(target, lambda client: check_board(client, request, show))
        if not yes:
            _confirm(f"the board {name} at {target.urls[0]}")
        with showing_progress(quiet=quiet) as show:
            show("preparing the upload", 0, 0)
            return with_device(target, lambda client: restore_board(client, joined, request, show))


def into_service(files: Sequence[Path], sealed: Sealed | None, root: Path, *, yes: bool) -> Restored:
    """Restore `files` into the service of the system below `root`."""
    # Imported late, because these modules need Linux.
    from shoal_host.local.service import system_at
    from shoal_host.local.service_restore import ServiceRestore

    restore = ServiceRestore(system_at(root, dry_run=False))
    restore.check()
    _check(files)
    if not yes:
        _confirm(f"the service in {restore.data_dir}")
    with (
        explaining_failure(after_ctrl_c="the restore is not complete: run the same command again"),
        ProgressBar("restoring", in_bytes=True) as work,
    ):
        return restore.run(files, sealed, work.advance)


def _check(files: Sequence[Path]) -> None:
    with ProgressBar("checking the files", in_bytes=True) as work:
        require_chain(open_files(files, work.advance)[0])


def _confirm(whose: str) -> None:
    question = (
        "If the backup is of another node, that original must be off and stay off, or both would take each other's "
        f"MQTT messages. Set all data of {whose} aside, and replace it with the backup?"
    )
    if not ask_yes_no(one_line(question)):
        raise Failure("nothing was changed; to restore without this question, pass --yes")
