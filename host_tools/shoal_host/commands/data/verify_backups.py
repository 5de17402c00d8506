"""The part of `shoal verify` that checks backup files, and reports the result."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final

import apsw
import click

from shoal.errors import DiskFull, InvalidRequest, StorageError, TransferRefused
from shoal.storage.disk.files import RealFiles
from shoal.storage.tables.verify_store import Verification
from shoal.storage.transfer.backup_file import BackupFile, LaterFormat, require_chain
from shoal.storage.transfer.chunk_format import ChunkReader, Manifest
from shoal.storage.transfer.importer import is_supported
from shoal.storage.transfer.verify_backups import verify_backups
from shoal_host.event_files.kinds import BACKUP, kind_of
from shoal_host.terminal.exits import DAMAGED, UNAVAILABLE, Failure, exiting_with, one_line
from shoal_host.terminal.output import print_json
from shoal_host.terminal.progress import ProgressBar

_COUNTED: Final = ("stores", "streams", "events", "snapshots", "subscriptions")


def report_on_backups(paths: Sequence[Path], *, as_json: bool) -> None:
    """Check the backups and print the result. Exits with DAMAGED, or raises ShoalError if they cannot be checked."""
    found = Verification()
    with ProgressBar("checking the files", in_bytes=True) as work:
        backups = [backup for path in paths if (backup := _opened(path, work, found))]
        while found.ok and (base := _base_of(backups[0], paths, work, found)):
            backups.insert(0, base)
    if found.ok:
        paths, found = [backup.path for backup in backups], _verified(backups)
    counts = {name: getattr(found, name) for name in _COUNTED}
    with exiting_with(0 if found.ok else DAMAGED):
        if as_json:
            files = {"file": str(paths[-1]), "signed": False, "kind": "backup", "files": [*map(str, paths)]}
            print_json({"ok": found.ok, **files, **counts, "problems": found.problems})
        elif found.ok:
            held = ", ".join(f"{count} {name}" for name, count in counts.items())
            click.echo(one_line(f"{' + '.join(map(str, paths))}: the backup is intact: {held}"))
        else:
            for problem in found.problems:
                click.echo(one_line(f"{problem.where}: {problem.what}"))
            click.echo(
                "the backup is damaged: use another copy, or verify the node and make a new full backup"
            )


def _opened(path: Path, work: ProgressBar, found: Verification) -> BackupFile | None:
    """Return the backup if it matches its digest, and otherwise add a problem. Raises Failure for a later format."""
    try:
        backup = BackupFile(path, work.advance)
        manifest = ChunkReader().read(next(backup.chunks(), b""))
    except LaterFormat as error:
        raise Failure(error.detail) from error
    except TransferRefused as error:
        found.add(str(path), error.facts["reason"])
    except (StorageError, InvalidRequest):
        found.add(str(path), "it does not match its digest: it was changed, cut off or added to")
    else:
        if isinstance(manifest, Manifest) and is_supported(manifest):
            return backup
        raise Failure(
            f"{path} matches its digest, but was made by shoal {backup.head.release}, whose database format this "
            "release cannot read: install that release or a later one"
        )
    return None


def _base_of(
    backup: BackupFile, given: Sequence[Path], work: ProgressBar, found: Verification
) -> BackupFile | None:
    """Return the backup that an increment continues, if it lies beside the increment under its original name."""
    path = backup.path.parent / Path(backup.head.base_name).name
    if not path.is_file() or any(map(path.samefile, given)) or kind_of(path) != BACKUP:
        return None
    base = _opened(path, work, found)
    return base if base is not None and base.digest == backup.head.base else None


def _verified(backups: Sequence[BackupFile]) -> Verification:
    try:
        require_chain(backups)
    except InvalidRequest as error:
        error.add_note("each file matches its digest, but a restore needs the whole chain in order")
        raise
    total = 2 * sum(backup.path.stat().st_size for backup in backups)
    with (
        TemporaryDirectory(prefix="shoal-verify-") as scratch,
        ProgressBar("verifying the backup", in_bytes=True, total=total) as work,
    ):
        try:
            return verify_backups(backups, Path(scratch), RealFiles(), work.advance)
        except (DiskFull, apsw.IOError) as error:
            raise Failure(
                f"{gettempdir()} cannot hold the backup's streams and snapshots: free some space, or set TMPDIR "
                "to another directory",
                UNAVAILABLE,
            ) from error
