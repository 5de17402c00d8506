"""What the commands for a local salvage and for one on a board share: --backup, the progress and the report."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn, TypeVar

import click

from shoal.errors import DiskFull, StorageError
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.salvage.report import LEAVE_OUT
from shoal_host.terminal.exits import UNAVAILABLE, Failure, Interrupted, one_line, visible
from shoal_host.terminal.progress import SHOW_AFTER_S, steps

if TYPE_CHECKING:
    from shoal.salvage.report import Positions, Report, StoreReport, Versions
    from shoal.salvage.run import Progress

Command = TypeVar("Command", bound=Callable[..., None])

_HIDDEN: Final = " (a system stream, which a read of all events leaves out by default)"
_ITEMS: Final = 100
"""The most streams that one list of the report shows, and the most ranges in one line."""
_LINE_PERCENT: Final = 10
"""The progress is shown in steps of this size, because each is a line of its own in a log file."""


class _BackupPath(click.Path):
    """A path whose errors add that the salvage also works without this backup."""

    # The user may have copied a command that shoal suggested, which names the backups even if their disk has failed.
    def fail(
        self, message: str, param: click.Parameter | None = None, ctx: click.Context | None = None
    ) -> NoReturn:
        super().fail(f"{message} {LEAVE_OUT.capitalize()}.", param, ctx)


def backups_option(which: str, *, directories: bool = False) -> Callable[[Command], Command]:
    """Return the option --backup. `which` says which backups the command takes."""
    return click.option(
        "--backup",
        "backups",
        multiple=True,
        type=_BackupPath(exists=True, dir_okay=directories, path_type=Path),
        metavar="FILE",
        help=f"A backup {which}, to fill the gaps from. May be repeated.",
    )


@contextmanager
def explaining_failure(*, after_ctrl_c: str) -> Iterator[None]:
    """Give an unfinished salvage its exit code. `after_ctrl_c` says what to do after an interruption."""
    try:
        yield
    except DiskFull as error:
        raise Failure(error.detail, UNAVAILABLE) from error
    except StorageError as error:
        # This error usually has the exit code DAMAGED, by which a salvage says that it has finished with losses.
        raise Failure(error.detail) from error
    except KeyboardInterrupt:
        interrupted = Interrupted()
        interrupted.add_note(after_ctrl_c)
        raise interrupted from None


@contextmanager
def showing_progress(*, quiet: bool) -> Iterator[Progress]:
    """Yield a function that shows a step and its progress on stderr. `quiet` applies if that is not a terminal."""
    shown = ("", 0)
    due_s = 0.0
    with steps(quiet=quiet) as show:

        def progress(step: str, done: int, total: int) -> None:
            nonlocal shown, due_s
            percent = 100 * done // total // _LINE_PERCENT * _LINE_PERCENT if total else 0
            if step != shown[0] or (percent != shown[1] and time.monotonic() >= due_s):
                shown = (step, percent)
                due_s = time.monotonic() + SHOW_AFTER_S
                show(one_line(f"{step}, {percent}%" if percent else step))

        yield progress


def report_lines(report: Report, *, without_tokens: str, directory: Path = Path()) -> Iterator[str]:
    """Yield the report as lines for people. `without_tokens` says what to do if the tokens were dropped."""
    # Older firmware saves no report, so nothing may be left out of this one.
    most = _ITEMS if report.saved_as else None
    for store in report.stores:
        yield from _store_lines(store, most)
        if store.export:
            path = visible(shlex.quote(str(directory / store.export)))
            yield f"  exported: {_events(store.exported)} that could be read but not placed, in {path}"
            yield "  Warning: that file may hold deleted events, and ones that were refused or are altered."
            yield f"  Read it. To append it to the running node: shoal import {path} --store {visible(store.name)}"
    for sentence in report.unknown:
        yield f"Cannot be known: {sentence}"
    yield from report.notes
    if report.identity_kept:
        yield f"The node keeps its identity: {report.node_id} of cluster {report.cluster_id}."
    else:
        yield f"This is a new single node: {report.node_id} of cluster {report.cluster_id}."
    if report.new_history:
        yield "The stores have new histories: clients must discard their saved positions."
    if report.tokens == "dropped":
        yield f"The access tokens were dropped, because a revoked one could be among them. {without_tokens}"
    elif report.tokens == "kept":
        yield "The access tokens were kept."
    gaps = any(store.lost_events for store in report.stores)
    if gaps:
        yield "Each lost event has a placeholder of the type $lost, which readers and consumers receive."
    if gaps or report.level > report.level_before:
        yield f"The data is at feature level {report.level}, which earlier releases cannot open."
    if report.saved_as:
        yield f"The full report is in {visible(shlex.quote(str(directory / report.saved_as)))}."
    yield _verdict(report)


def _verdict(report: Report) -> str:
    if report.complete:
        return "Nothing was lost."
    if lost := sum(store.lost_events + store.lost_earlier for store in report.stores):
        exported = sum(store.exported for store in report.stores)
        return f"Lost in all: {_events(lost)}." + (f" Exported: {_events(exported)}." if exported else "")
    return "No event is known to be lost, but the result may be incomplete, as listed above."


def _store_lines(store: StoreReport, most: int | None) -> Iterator[str]:
    backups = f" ({store.from_backups:,} from backups)" if store.from_backups else ""
    yield f"Store {visible(store.name)}: {_events(store.events)} saved{backups}, {store.lost_events:,} lost."
    yield from _stream_lines("lost", _by_stream(store.lost), most)
    if store.lost_earlier:
        yield f"  lost in an earlier salvage, and still placeholders: {_events(store.lost_earlier)}"
    if store.lost_positions:
        yield f"  lost, stream unknown (see the stream $lost): {_ranges('position', store.lost_positions, most)}"
    yield from _stream_lines("kept, but no hash could verify it", _by_stream(store.unverified), most)
    yield from _stream_lines("versions may have moved", dict.fromkeys(store.moved, ()), most)
    yield from _stream_lines("may have had later versions", dict.fromkeys(store.open_ended, ()), most)
    for sentence in store.dropped:
        yield f"  dropped: {sentence}"
    for sentence in store.unknown:
        yield f"  cannot be known: {sentence}"
    if kept := [f"{noun} {count:,}" for noun, count in store.kept.items() if count]:
        yield f"  also kept: {', '.join(kept)}"


def _by_stream(ranges: Sequence[Versions]) -> dict[str, list[Versions]]:
    streams: dict[str, list[Versions]] = {}
    for each in ranges:
        streams.setdefault(each.stream, []).append(each)
    return streams


def _stream_lines(what: str, streams: Mapping[str, Sequence[Versions]], most: int | None) -> Iterator[str]:
    shown = sorted(streams)[:most]
    for stream in shown:
        versions = f", {_ranges('version', streams[stream], most)}" if streams[stream] else ""
        hidden = _HIDDEN if stream.startswith(SYSTEM_PREFIX) else ""
        yield f"  {what}: stream {visible(stream)}{versions}{hidden}"
    if more := len(streams) - len(shown):
        yield f"  {what}: {more:,} more, which the full report lists"


def _ranges(noun: str, ranges: Sequence[Versions] | Sequence[Positions], most: int | None) -> str:
    parts = [str(each.first) if each.count == 1 else f"{each.first} to {each.last}" for each in ranges[:most]]
    more = sum(each.count for each in ranges[len(parts) :])
    plural = "" if sum(each.count for each in ranges) == 1 else "s"
    return f"{noun}{plural} {', '.join(parts)}" + (f" and {more:,} more" if more else "")


def _events(count: int) -> str:
    return "1 event" if count == 1 else f"{count:,} events"
