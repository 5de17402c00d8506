"""The part of `shoal verify` that checks backup files, and reports the result.

A restore takes a full backup, then the *increments*, each of which continues its *base*, and then any *rounds*, which
hold log entries. The check has two stages: each file must match its digest, and `_verified` then checks the content of
the full backup and its increments together. Rounds are only decoded and counted.

Damage does not raise an error. It is collected in a `Verification`, named `found`, which also has the counts.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import apsw
import click

from shoal.errors import DatabaseCorrupt, DiskFull, InvalidRequest, StorageError, TransferRefused
from shoal.model.machine.commands import Append, CodecError, decode
from shoal.observe.advice import advise
from shoal.observe.incidents import BackupsDamaged
from shoal.raft.log import Kind
from shoal.storage.backups.round_file import decode_round
from shoal.storage.backups.selection import flaw_of, folders_in, open_files, select
from shoal.storage.disk.files import RealFiles
from shoal.storage.tables.verify_store import Verification
from shoal.storage.transfer.backup_file import BackupFile, LaterFormat, require_chain
from shoal.storage.transfer.chunk_format import ChunkReader, Manifest
from shoal.storage.transfer.importer import is_supported
from shoal.storage.transfer.verify_backups import verify_backups
from shoal.system.scratch import scratch_directory
from shoal.types import timestamp
from shoal_host.event_files.kinds import BACKUP, kind_of
from shoal_host.terminal.exits import DAMAGED, UNAVAILABLE, Failure, exiting_with, one_line
from shoal_host.terminal.output import print_json
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.risks import warn

_COUNTED: Final = ("stores", "streams", "events", "snapshots", "subscriptions")


def report_on_backups(paths: Sequence[Path], *, as_json: bool) -> None:
    """Check the backups and print the result. Exits with DAMAGED, or raises ShoalError if they cannot be checked."""
    found = Verification()
    with ProgressBar("checking the files", in_bytes=True) as work:
        backups = [backup for path in paths if (backup := _opened(path, work, found))]
        # The user may name only the latest increment, so follow its bases back to the full backup.
        while found.ok and (base := _base_of(backups[0], paths, work, found)):
            backups.insert(0, base)
    # The advice on damage must name all files to salvage, including a base that was too damaged to join `backups`.
    base_paths = [each.path.parent / Path(each.head.base_name).name for each in backups]
    base_paths = [each for each in base_paths if each.is_file()]
    if found.ok:
        paths = [backup.path for backup in backups]
        found = _verified(backups)
    counts = {name: getattr(found, name) for name in _COUNTED}
    with exiting_with(0 if found.ok else DAMAGED):
        if as_json:
            # `shoal verify` prints `signed` for every kind of file. A backup has a digest, but no signature.
            files = {"file": str(paths[-1]), "signed": False, "kind": "backup", "files": [*map(str, paths)]}
            print_json({"ok": found.ok, **files, **counts, "problems": found.problems})
        elif found.ok:
            contents = ", ".join(f"{count} {name}" for name, count in counts.items())
            click.echo(one_line(f"{' + '.join(map(str, paths))}: the backup is intact: {contents}"))
        else:
            for problem in found.problems:
                click.echo(one_line(f"{problem.where}: {problem.what}"))
            click.echo(
                "the backup is damaged: use another copy, or verify the node and make a new full backup"
            )
            click.echo(one_line(advise(BackupsDamaged([*dict.fromkeys([*base_paths, *paths])]))))


def report_on_directory(directory: Path, until_us: int | None, *, as_json: bool) -> None:
    """Check the digest of every file, and the content of those that a restore would take. Exits with DAMAGED."""
    found = Verification()
    made_at = None
    backups: list[BackupFile] = []
    rounds: list[Path] = []
    with ProgressBar("checking the files", in_bytes=True) as work:
        try:
            chosen = select(directory, until_us, work.advance)
        except DatabaseCorrupt as error:
            found.add(str(directory), error.detail)
        else:
            backups, rounds = open_files(chosen.paths, work.advance)
            made_at = timestamp(chosen.made_us)
        _check_every_file(directory, until_us, work, found)
        appended = sum(map(_appended, rounds))
    verdict_if_damaged = (
        "the backup is damaged: use another copy, or move the damaged files away and back up again. "
        + one_line(advise(BackupsDamaged([directory])))
    )
    if backups:
        found.merge(content := _verified(backups))
        if content.ok and chosen.is_latest:
            verdict_if_damaged = (
                f"earlier backups are damaged, but that of {made_at} can be restored: check the disk"
            )
        warn(chosen.warnings)
    counts = {name: getattr(found, name) for name in _COUNTED}
    with exiting_with(0 if found.ok else DAMAGED):
        if as_json:
            paths = [*(each.path for each in backups), *rounds]
            files = {"file": str(directory), "signed": False, "kind": "backup", "files": [*map(str, paths)]}
            of_rounds = {"made_at": made_at, "rounds": len(rounds), "appended": appended}
            print_json({"ok": found.ok, **files, **counts, **of_rounds, "problems": found.problems})
        elif found.ok:
            contents = ", ".join(f"{count} {name}" for name, count in counts.items())
            contents += f"; then {len(rounds)} rounds that append {appended} events" if rounds else ""
            click.echo(one_line(f"{directory}: the backup is intact, as of {made_at}: {contents}"))
        else:
            for problem in found.problems:
                click.echo(one_line(f"{problem.where}: {problem.what}"))
            click.echo(verdict_if_damaged)


def _check_every_file(directory: Path, until_us: int | None, work: ProgressBar, found: Verification) -> None:
    for _, points, _ in folders_in(directory):
        # A point is one file, and its parent is the file that it continues. A full backup has the parent "".
        ids = {"", *(each.id for each in points)}
        for point in points:
            if until_us is None or point.made_us <= until_us:
                flaw = (
                    flaw_of(point, work.advance)
                    if point.parent in ids
                    else "continues a file that is missing"
                )
                # The process that writes these backups also removes old ones, perhaps during this check.
                if flaw and point.path.exists():
                    found.add(str(point.path), f"it {flaw}")


def _appended(path: Path) -> int:
    """Decode every command of a round, and count the events of its appends."""
    records = decode_round(path.read_bytes(), str(path)).records
    try:
        commands = [
            each
            for record in records
            if record.kind is Kind.NORMAL
            for each in decode(record.payload).commands
        ]
    except CodecError as error:
        raise Failure(f"{path} is intact, but was made by a later release: install that release") from error
    return sum(len(write.events) for each in commands if isinstance(each, Append) for write in each.writes)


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
    # A full backup has an empty `base_name`, which makes `path` a directory. The `given` files are already in the
    # caller's list, and must not be added twice.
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
    # `verify_backups` reports each chunk twice.
    total = 2 * sum(backup.path.stat().st_size for backup in backups)
    with (
        TemporaryDirectory(prefix="shoal-verify-", dir=scratch_directory()) as scratch,
        ProgressBar("verifying the backup", in_bytes=True, total=total) as work,
    ):
        try:
            return verify_backups(backups, Path(scratch), RealFiles(), work.advance)
        except (DiskFull, apsw.IOError) as error:
            raise Failure(
                f"{scratch_directory()} cannot hold the backup's streams and snapshots: free some space, or set TMPDIR "
                "to another directory",
                UNAVAILABLE,
            ) from error
