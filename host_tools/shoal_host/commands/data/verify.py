"""`shoal verify`: checks that the stored data of a node is intact, or that a backup or an export is."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from shoal.errors import ConfigError
from shoal.observe.advice import advise
from shoal.observe.incidents import Damaged
from shoal.storage.backups.layout import line_of
from shoal_host.arguments.options import data_dir_option, examples, json_option
from shoal_host.arguments.times import backup_until_option
from shoal_host.local.data_dir import require_node_data
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure, exiting_with, one_line
from shoal_host.terminal.output import print_json, print_result
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.prompts import asking


@click.command(
    epilog=examples(
        "shoal verify",
        "shoal verify --data-dir ./shoal-data --json",
        "shoal verify ./backups",
        "shoal verify monday.shoal tuesday.shoal",
        "shoal verify freezer.jsonl --key freezer.key.pub",
    )
)
@click.argument("file", nargs=-1, type=click.Path(exists=True, path_type=Path))
@click.option(
    "--key",
    metavar="PUBLIC_KEY",
    help="Check FILE.sig with this public key: a key file, or the key printed by `shoal export`.",
)
@backup_until_option
@data_dir_option
@json_option
def verify(
    file: tuple[Path, ...], *, key: str | None, until: int | None, data_dir: Path, as_json: bool
) -> None:
    """Check the files of a node on this machine, while its shoald is stopped, or check a backup or an export.

    The exit code is 0 if the data is intact, and 7 if it is damaged. Each finding says where the damage is.

    With --json it prints one document: {"ok", "segments", "records", "pending", "stores", "streams", "events",
    "snapshots", "problems", "notes", "subscriptions"}. `pending` counts entries that are safe in the journal and
    reach the database at the next start.

    For backups, pass the files as you would to `shoal restore`. If the first is an increment, the files that it
    continues are taken from its directory. No event is written to disk; the other tables need space in the temporary
    directory (TMPDIR). With --json it prints {"ok", "file", "signed", "kind", "files", "stores", "streams", "events",
    "snapshots", "subscriptions", "problems"}. In a directory of backups every file is checked, and the document also
    has {"made_at", "rounds", "appended"}: the counts leave out the events that the last rounds have appended.

    With an exported FILE and --key it checks the signature, which finds any changed, missing or added byte. Without
    --key it checks only the checksums of a .jsonl export or archive file, which find accidental damage. With --json it
    prints {"ok", "file", "signed", "kind"?}.

    The exit code is 2 for a file of another kind, and for backups that are incomplete or in the wrong order.
    """
    # The command chooses the files itself if it gets a directory of backups, or one file of such a directory that
    # depends on earlier ones.
    chooses = len(file) == 1 and (file[0].is_dir() or ("-full-" not in file[0].name and line_of(file[0])))
    if chooses or until is not None or any(each.is_dir() for each in file):
        from shoal_host.commands.data.verify_backups import report_on_directory

        if key is not None or not chooses:
            raise click.UsageError("name one directory of backups, without files or --key")
        asking(lambda source: report_on_directory(source, until, as_json=as_json), file)
        return
    if file:
        _verify_files(file, key, as_json=as_json)
        return
    if key is not None:
        raise click.UsageError("--key checks the signature of an exported file: name the FILE too")
    from shoal.storage.verify import verify as check

    require_node_data(data_dir)
    with ProgressBar("verifying events") as work:
        found = check(data_dir, progress=lambda _what, count: work.advance(count - work.done))
    with exiting_with(0 if found.ok else DAMAGED):
        if as_json:
            print_json({"ok": found.ok} | msgspec.structs.asdict(found))
        else:
            for problem in found.problems:
                click.echo(one_line(f"{problem.where}: {problem.what}"))
            verdict = "the data is intact" if found.ok else f"{len(found.problems)} problems"
            click.echo(
                f"{verdict}: {found.stores} stores, {found.streams} streams, {found.events} events, "
                f"{found.snapshots} snapshots, {found.subscriptions} subscriptions; "
                f"journal: {found.segments} segments, {found.records} records"
            )
            for note in found.notes:
                click.echo(one_line(note))
            if found.pending:
                click.echo(
                    f"{found.pending} journal entries are not in the database yet; the next start puts them there"
                )
            if not found.ok:
                click.echo(one_line(_advice(data_dir)))


def _verify_files(paths: tuple[Path, ...], key: str | None, *, as_json: bool) -> None:
    from shoal_host.commands.data.verify_backups import report_on_backups
    from shoal_host.event_files.kinds import BACKUP, EVENTS, kind_of
    from shoal_host.event_files.signatures import check_signature, signature_path

    path = paths[0]
    kinds = {each: kind_of(each) for each in paths}
    if key is not None and len(paths) == 1 and (kinds[path] != BACKUP or signature_path(path).exists()):
        check_signature(path, key)
        verdict = f"{path}: the signature is valid, and the file is unchanged"
        print_result({"ok": True, "file": str(path), "signed": True}, verdict, as_json=as_json)
        return
    if key is not None:
        raise Failure("--key checks one signed export, and backups are not signed: leave out --key", USAGE)
    for each, kind in kinds.items():
        if kind == EVENTS and len(paths) > 1:
            raise Failure(f"{each} is {kind}: check it by itself", USAGE)
        if kind not in {BACKUP, EVENTS}:
            raise Failure(f"{each} is {kind}", USAGE)
    if kinds[path] == BACKUP:
        report_on_backups(paths, as_json=as_json)
    else:
        _verify_events(path, as_json=as_json)


def _verify_events(path: Path, *, as_json: bool) -> None:
    from shoal.store.transfer.export_file import Reader

    with path.open("rb") as file, ProgressBar("verifying events") as work:
        reader = Reader(file, max_bytes=2**63)
        for _ in reader:
            work.advance(1)
    kind = reader.header.kind
    print_result(
        {"ok": True, "file": str(path), "signed": False, "kind": kind},
        f"{path}: the {kind} file is complete and matches its checksums. No signature was checked: pass --key for that",
        as_json=as_json,
    )


def _advice(data_dir: Path) -> str:
    from shoal.config import Config
    from shoal.storage.node_setup import read_setup
    from shoal_host.local.stopped_node import settings_of

    try:
        settings = settings_of(data_dir)
    except ConfigError:  # A member's settings may be damaged too, and the verdict needs none.
        settings = Config(data_dir), "plain"
    return advise(Damaged(), read_setup(*settings))
