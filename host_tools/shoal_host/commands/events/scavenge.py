"""`shoal scavenge`: removes the oldest events of streams."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from functools import partial

import click
from msgspec.structs import replace

from shoal.base.amounts import format_size
from shoal.base.text import first_few
from shoal.errors import NotFound, StreamNotFound, StreamTombstoned
from shoal.model.reads.snapshot_kinds import HOLDER_PREFIX
from shoal.model.time.timestamps import EARLIEST_US
from shoal.store.api import Store
from shoal.store.common.pages import first_survivor
from shoal.types import MAX_VERSION, Scavenged, ScavengedStreams, timestamp
from shoal_host.arguments.amounts import Age, WarnOfMinutes
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.selection import pattern_option
from shoal_host.arguments.times import When
from shoal_host.commands.events.retention import archive_option
from shoal_host.terminal.exits import visible
from shoal_host.terminal.output import note, print_json
from shoal_host.terminal.progress import steps
from shoal_host.terminal.risks import confirm_removal

_MAX_STREAMS_NAMED = 5
"""The maximum number of streams to name when explaining why events were not removed."""


@click.command(
    epilog=examples(
        "shoal scavenge board-kitchen --before-version 100000 --dry-run",
        "shoal scavenge board-kitchen --before 90d --archive usb",
        "shoal scavenge --pattern 'board-*' --keep-versions 5000 --yes",
        "shoal scavenge --pattern 'air-*' --roll-ups --before 10y",
    )
)
@click.argument("stream_id", metavar="[STREAM]", type=NAME, required=False)
@pattern_option
@click.option(
    "--before-version", type=click.IntRange(0, MAX_VERSION), help="Remove the events before this version."
)
@click.option(
    "--before",
    type=WarnOfMinutes(When("since")),
    metavar="TIME",
    help="Remove the events that happened before this time: 90d (ago), 2026-12-12, '2026-12-12 18:00'.",
)
@click.option(
    "--keep-versions",
    type=click.IntRange(1, MAX_VERSION),
    help="Keep at least this many of the newest events.",
)
@click.option("--no-snapshot", is_flag=True, help="Do not require a snapshot that covers the events.")
@click.option(
    "--force",
    is_flag=True,
    help="Remove events even if a subscription or a snapshot needs them, or their roll-ups cannot be written.",
)
@archive_option
@click.option(
    "--roll-ups", is_flag=True, help="Remove no events, but the roll-ups that have ended by --before."
)
@click.option("--dry-run", is_flag=True, help="Only show what would be removed.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@target_options
def scavenge(
    target: Target,
    stream_id: str | None,
    *,
    pattern: str | None,
    before_version: int | None,
    before: Age | None,
    keep_versions: int | None,
    no_snapshot: bool,
    force: bool,
    archive: str | None,
    roll_ups: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Permanently remove the oldest events of STREAM, or of all streams that match --pattern.

    This frees disk space. The other events keep their versions and positions, and the last event of a stream
    always stays. A snapshot must cover the removed events, unless --no-snapshot is given. A program saves its own,
    and `shoal snapshot save` serves a stream whose events have a $sum.

    Events that a subscription, an output, a followed projection or a snapshot needs stay, unless --force is given.

    With --json it prints one document: {"stream_id", "first_version", "events", "bytes", "left", "dry_run", "held_by",
    "roll_ups", "notes"}; with --pattern {"streams": [such documents], "uncovered": [streams without snapshot], "next"}.
    """
    if (stream_id is None) == (pattern is None):
        raise click.UsageError("select the streams with either STREAM or --pattern")
    _check_bounds(before, (before_version, keep_versions), archive, roll_ups=roll_ups)

    def remove(store: Store, *, preview: bool) -> Awaitable[Scavenged | ScavengedStreams]:
        call = (
            partial(store.streams.scavenge, stream_id)
            if stream_id is not None
            else partial(store.streams.scavenge_matching, str(pattern))
        )
        return call(
            before_version=before_version,
            before=None if before is None else before.value,
            keep_versions=keep_versions,
            require_snapshot=not no_snapshot,
            force=force,
            dry_run=preview,
            archive=archive,
            roll_ups=roll_ups,
        )

    if before is not None and before.warning is not None:
        note(f"warning: {before.warning}")
    previews: list[Scavenged | ScavengedStreams] = []

    def question() -> str | None:
        previews.append(with_store(target, partial(remove, preview=True)))
        return _prepare_question(_streams(previews[0]), archive)

    what = "roll-ups" if roll_ups else "events"
    refusal = f"removed {what} cannot be brought back: pass --yes as well, or --dry-run"
    confirm_removal(question, yes=yes or dry_run, declined="nothing was removed", refusal=refusal)
    done: Scavenged | ScavengedStreams
    if previews and not _removes(_streams(previews[0])):
        # Nobody was asked, so whatever has become removable since the preview must stay.
        done = _as_result(previews[0])
    else:
        with steps(quiet=as_json or not sys.stderr.isatty()) as show:
            show("checking" if dry_run else "removing")
            done = with_store(target, partial(remove, preview=dry_run))
    if as_json:
        print_json(done)
    else:
        click.echo(_result(done, archive, dry_run=dry_run, roll_ups=roll_ups))
    _explain_rest(done)
    if before is not None and before_version is None and keep_versions is None and not roll_ups:
        stopped = _streams(done)[:_MAX_STREAMS_NAMED]
        for text in with_store(target, lambda store: _old_events_left(store, stopped, before.value)):
            note(text)


def _check_bounds(
    before: Age | None, versions: tuple[int | None, int | None], archive: str | None, *, roll_ups: bool
) -> None:
    by_version = versions != (None, None)
    if roll_ups and (before is None or by_version or archive is not None):
        raise click.UsageError(
            "--roll-ups needs --before, and takes no --before-version, --keep-versions or --archive"
        )
    if before is None and not by_version:
        raise click.UsageError(
            "select the events to remove with --before, --before-version or --keep-versions"
        )


def _prepare_question(planned: Sequence[Scavenged], archive: str | None) -> str | None:
    """Warn of what the roll-ups leave out, and return a question that says what goes, or None if nothing does."""
    if not _removes(planned):
        return None
    _note_roll_ups(planned)
    how = "permanently" if archive is None else f"after writing them to the archive '{archive}'"
    return f"Remove {_what(planned)} {how}?"


def _as_result(preview: Scavenged | ScavengedStreams) -> Scavenged | ScavengedStreams:
    if isinstance(preview, Scavenged):
        return replace(preview, dry_run=False)
    return replace(preview, streams=[replace(each, dry_run=False) for each in preview.streams])


def _note_roll_ups(removed: Sequence[Scavenged]) -> None:
    notes = [text for each in removed for text in each.notes]
    for text in notes[:_MAX_STREAMS_NAMED]:
        note(f"warning: {visible(text)}")
    if len(notes) > _MAX_STREAMS_NAMED:
        note(f"--json shows {len(notes) - _MAX_STREAMS_NAMED:,} more such warnings")


async def _old_events_left(store: Store, removed: Sequence[Scavenged], before_us: int) -> list[str]:
    """Return a note for each stream that still has events older than `before_us`.

    Removal stops at the first event that is too recent. If timestamps are out of order, older events may follow it.
    """
    notes = []
    # `until` includes its bound, whereas --before does not.
    until = timestamp(max(before_us - 1, EARLIEST_US))
    for each in removed:
        if each.held_by:
            continue
        # The stream may have been deleted or shortened in the meantime.
        with suppress(NotFound, StreamNotFound, StreamTombstoned):
            if await first_survivor(
                partial(
                    store.streams.read,
                    each.stream_id,
                    each.first_version + 1,
                    until=until,
                    allow_removed=True,
                )
            ):
                young = await store.streams.read_event(each.stream_id, each.first_version)
                notes.append(
                    f"older events of {visible(each.stream_id)} stay because they come after "
                    f"version {young.version}, which is dated {young.clock_time} and so is too recent. "
                    "To remove it along with those older events, pass --before-version"
                )
    return notes


def _streams(done: Scavenged | ScavengedStreams) -> Sequence[Scavenged]:
    return done.streams if isinstance(done, ScavengedStreams) else [done]


def _events(removed: Sequence[Scavenged]) -> int:
    return sum(each.events for each in removed)


def _removes(removed: Sequence[Scavenged]) -> bool:
    return any(each.events or each.roll_ups for each in removed)


def _result(done: Scavenged | ScavengedStreams, archive: str | None, *, dry_run: bool, roll_ups: bool) -> str:
    removed = _streams(done)
    if _removes(removed):
        if archive is not None:
            return f"{'would move' if dry_run else 'moved'} {_what(removed)} to the archive '{archive}'"
        return f"{'would remove' if dry_run else 'removed'} {_what(removed)}"
    if roll_ups:
        return "there is nothing to remove: no roll-up has ended by that time"
    if isinstance(done, Scavenged):
        return f"there is nothing to remove: {visible(done.stream_id)} begins at version {done.first_version}"
    return "there is nothing to remove"


def _what(removed: Sequence[Scavenged]) -> str:
    """Describes the removed events or roll-ups."""
    losing = [each for each in removed if each.events or each.roll_ups]
    size = format_size(sum(each.bytes for each in losing))
    if intervals := sum(each.roll_ups for each in losing):
        streams = f"{len(losing):,} streams" if len(losing) > 1 else visible(losing[0].stream_id)
        return f"{intervals:,} roll-ups of {streams} ({size})"
    if len(losing) > 1:
        return f"{_events(losing):,} events of {len(losing):,} streams ({size})"
    (one,) = losing
    first = one.first_version - one.events
    return f"{one.events:,} events of {visible(one.stream_id)}, versions {first} to {one.first_version - 1} ({size})"


def _explain_rest(done: Scavenged | ScavengedStreams) -> None:
    """Explain why fewer events were removed than requested, and what their roll-ups leave out."""
    _note_roll_ups(_streams(done))
    holders = sorted({name for each in _streams(done) for name in each.held_by})
    if names := ", ".join(visible(each) for each in holders if not each.startswith(HOLDER_PREFIX)):
        note(
            f"some events were kept because these subscriptions have not processed them: {names}; "
            "`shoal subscription show` shows the progress"
        )
    classes = (each.removeprefix(HOLDER_PREFIX) for each in holders if each.startswith(HOLDER_PREFIX))
    if names := ", ".join(map(visible, classes)):
        note(
            f"some events were kept because they follow the latest snapshot of these classes: {names}; "
            "save a newer one, delete it with `shoal snapshot delete --class`, or pass --force"
        )
    if isinstance(done, ScavengedStreams) and done.uncovered:
        names = first_few([*map(visible, done.uncovered)], _MAX_STREAMS_NAMED)
        note(
            f"in {names}, no snapshot covers the events to remove: "
            "let your program save one, run `shoal snapshot save` if the events have a $sum, or pass --no-snapshot"
        )
