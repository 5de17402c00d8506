"""`shoal restore --url` and `--service`: replace the data of a node that keeps its identity, keys and tokens.

A directory of backups has one folder for each history of the store. For example, a node writes to folder A, is
restored, and then writes to folder B. A is an *origin* of B, and B is a *successor* of A.

The backups themselves hold no tokens or passwords. A node with a backup key writes these *secrets* to encrypted files
in its folder, which `versions_in` lists. A `Sealed` holds the key, and the files that the restore takes.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import UNSET

from shoal.errors import ShoalError
from shoal.firmware.device import Restored, StartRestore
from shoal.node.backups.sealed import Sealed, find_sealed
from shoal.security.backup_key import read_key
from shoal.storage.backups.layout import versions_in
from shoal.storage.backups.round_file import members_in
from shoal.storage.backups.selection import open_files, relatives_of, select
from shoal.storage.transfer.backup_file import BackupFile, require_chain
from shoal.storage.transfer.pieces import joined_size, open_joined
from shoal_host.admin.board_restore import AGAIN, check_board, restore_board
from shoal_host.admin.device_client import with_device
from shoal_host.admin.salvage_output import explaining_failure, showing_progress
from shoal_host.arguments.options import Target
from shoal_host.terminal.exits import Failure, one_line
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.prompts import ask_yes_no
from shoal_host.terminal.risks import warn


def chosen_secrets(restored: Path, chosen: Path, key_file: Path | None) -> Sealed | None:
    """Find the encrypted secrets beside the backups, and check the key before anything is changed.

    `restored` is the folder whose files are restored. `chosen` is the same, or the folder with the latest backups if
    --until goes back to an earlier history. Returns None without a `key_file`.
    """
    unused = (
        "has tokens and secrets too: if the target lacks them, restore that folder with its --key-file. "
        "If you do that later, first export the events that were added meanwhile"
    )
    if key_file is None:
        warn([f"{each} {unused}" for each in (chosen, restored) if versions_in(each)][:1])
        return None
    # The successors' secrets are read too, because they show which tokens may have been revoked since.
    origins, successors = relatives_of(chosen)
    sealed = find_sealed(restored, chosen, [each.path for each in successors], read_key(key_file))
    if not sealed.files:
        warn([f"{chosen} has no secrets: only a node with SHOAL_BACKUP_KEY_FILE writes them, to backup_dir"])
    # Each opened file names its own history, and those whose tokens it supersedes. Warn of every related folder that
    # has secrets and is not among them.
    covered = {history for each in sealed.newest_first for history in each.histories}
    unread = "has secrets that cannot be opened, and its node may have revoked tokens or microcontrollers"
    for lines, what in ((origins, unused), (successors, unread)):
        warn([f"{own.path} {what}" for own in lines if own.history not in covered and versions_in(own.path)])
    return sealed


def onto_card(
    files: Sequence[Path],
    later: Path | None,
    sealed: Sealed | None,
    target: Target,
    *,
    yes: bool,
    quiet: bool,
) -> Restored:
    """Restore `files` onto the board at `target`. `later` is a folder with newer backups, if there is one."""
    members = _check(files, later)
    files = [*files, *(sealed.files if sealed else ())]
    # The arguments are an id that makes a repeated request harmless, the size of each file, the SHA-256 of the upload,
    # and the backup key. While the SHA-256 is None, the board only says whether it would refuse.
    request = StartRestore(
        secrets.token_hex(8), tuple(map(joined_size, files)), None, sealed.key if sealed else UNSET
    )
    # A day of backups has too many files to upload one by one, so they are joined into one upload.
    with open_joined(*files) as joined, explaining_failure(after_ctrl_c=AGAIN):
        with showing_progress(quiet=quiet) as show:
            name = with_device(target, lambda client: check_board(client, request, show))
        _confirm(f"the board {name} at {target.urls[0]}", members, yes=yes)
        with showing_progress(quiet=quiet) as show:
            show("preparing the upload", 0, 0)
            return with_device(target, lambda client: restore_board(client, joined, request, show))


def into_service(
    files: Sequence[Path], later: Path | None, sealed: Sealed | None, root: Path, *, yes: bool
) -> Restored:
    """Restore `files` into the service of the system below `root`."""
    # Imported late, because these modules need Linux.
    from shoal_host.local.service import system_at
    from shoal_host.local.service_restore import ServiceRestore

    restore = ServiceRestore(system_at(root, dry_run=False))
    restore.check()
    _confirm(f"the service in {restore.data_dir}", _check(files, later), yes=yes)
    with (
        explaining_failure(after_ctrl_c="the restore is not complete: run the same command again"),
        ProgressBar("restoring", in_bytes=True) as work,
    ):
        return restore.run(files, sealed, work.advance)


def _check(files: Sequence[Path], later: Path | None) -> int:
    """Check the files, and return the number of members at their end, or in the `later` folder if that has more."""
    with ProgressBar("checking the files", in_bytes=True) as work:
        backups, rounds = open_files(files, work.advance)
        require_chain(backups)
        members = _members(backups, rounds)
        if later and members <= 1:
            # The node may have become a cluster since this backup, and the other members may still run.
            with suppress(ShoalError, OSError):  # damage there may be the reason for going back
                members = _members(*open_files(select(later, None, work.advance).paths, work.advance))
    return members


def _members(backups: Sequence[BackupFile], rounds: Sequence[Path]) -> int:
    return members_in(rounds[-1].read_bytes()) if rounds else backups[-1].foot.members


def _confirm(whose: str, members: int, *, yes: bool) -> None:
    if members > 1:
        danger = (
            f"the backup is of a cluster of {members} members. If any of them still runs, the restored node becomes a "
            "second store beside it, and clients may write to either. To replace a member, restore nothing, and run "
            "`shoal cluster invite --replace OLD NEW`. Without a quorum, first see `shoal cluster recover`. Restore "
            "only if all members are off and stay off"
        )
        warn([danger])
    question = (
        "If the backup is of another node, that original must be off and stay off, or both would take each other's "
        f"MQTT messages. Set all data of {whose} aside, and replace it with the backup?"
    )
    if not yes and not ask_yes_no(one_line(question)):
        raise Failure("nothing was changed; to restore without this question, pass --yes")
