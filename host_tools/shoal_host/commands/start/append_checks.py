"""Looks at a file before `shoal append` stores any of it, because a stored row cannot be taken back.

For example, a file is imported a second time with another --time-zone. Its rows then get other event ids, so the node
would store them again. `repeat_warnings` looks for such *repeats* in each stream:

1. `_sample` reads some pages of the stored events.
2. `_compare` passes the file's rows to `Repeats`, which finds those that resemble a stored event.
3. `_first_new` asks the node whether it would really store such a row.

On their way, the rows also pass an `ImportCheck`, which warns of conflicts with retention limits and roll-ups.
"""

# An import derives its event ids from the file, and the node skips a row whose id it has. There are two kinds of id:
# - A *chained id* (`with_chained_ids`) is a hash of the row and of all rows before it, so it matches only if the file
#   begins as it did in the earlier import.
# - A *row id* (`RowIds`) is a hash of the row's own time and content, so it also matches in files that only overlap.
# Tables with a time column get row ids, and other files get chained ids. Older releases gave chained ids to those
# tables too, so the import recognises their rows by either kind.

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import chain, islice
from typing import BinaryIO, Final

from shoal.errors import (
    EventDeleted,
    EventIdReused,
    Forbidden,
    InvalidRequest,
    ShoalError,
    StreamNotFound,
    StreamTombstoned,
    Unavailable,
    WrongExpectedVersion,
)
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.api import Store, Streams
from shoal.types import MAX_VERSION, Event, NewEvent, timestamp
from shoal_host.arguments.options import Target, environment
from shoal_host.commands.events.history_checks import ImportCheck
from shoal_host.commands.start.append_lines import Appender
from shoal_host.event_files.event_ids import RowIds, with_chained_ids
from shoal_host.event_files.layout import TableOptions, find_layout
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.records import Record
from shoal_host.event_files.repeats import RUN_ROWS, Repeat, Repeats
from shoal_host.terminal.exits import Failure, visible
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.prompts import ask_yes_no
from shoal_host.terminal.risks import can_ask

SAMPLE_EVENTS: Final = 500
"""How many events are compared at each end of a stream, and on each side of the time of the file's first row."""
SPREAD_PAGES: Final = 100
"""How many short pages are compared between the ends of a long stream, at equal distances."""
SPREAD_EVENTS: Final = 2 * RUN_ROWS
"""The length of such a short page. It takes `RUN_ROWS` equal rows in sequence to recognise a repeat by its values."""
LOOKUP_ROWS: Final = 250
"""One in this many rows is also looked up by its time, which finds it in a stream of any length."""
ORDER_ROWS: Final = 5_000
"""How many rows are checked for their order in time, if the stream has no events yet."""
NOTHING_STORED: Final = "nothing was appended"


@contextmanager
def rewound(file: BinaryIO) -> Iterator[None]:
    """Return to the file's current offset after the block."""
    start = file.tell()
    try:
        yield
    finally:
        file.seek(start)


def confirm_names(file: BinaryIO, table: TableOptions) -> None:
    """Ask before a row that looks like data becomes the column names. Raises Failure unless the answer is yes."""
    with rewound(file):
        layout = find_layout(Lines(file, lambda _: None), table)
    if not layout.may_lack_names:
        return
    remedy = f"{NOTHING_STORED}: add a line of column names above the first row"
    if not can_ask():
        raise Failure(
            f"the table's first row looks like data, so {remedy}, or pass --yes if it has the names"
        )
    if not ask_yes_no(
        "The table's first row looks like data. Use it as the column names, and do not store it?"
    ):
        raise Failure(remedy)


def holds_back_last_line(file: BinaryIO, *, is_table: bool) -> bool:
    """Ask about a last line that may be half written, and return whether to leave it for a later import.

    Raises Failure if nobody can be asked, because a finished file would lose its last row.
    """
    with rewound(file):
        file.seek(max(0, file.seek(0, os.SEEK_END) - 1))
        last = file.read(1)
    # A table's line counts as whole after a line end or a closing quote. One that ends in zero bytes, as after a power
    # cut, is left out anyway. JSON that is cut off does not parse, unless it is a number.
    may_be_cut = last not in b'\r\n\0"' if is_table else last.isdigit()
    if may_be_cut and not can_ask():
        raise Failure(
            f"the last line has no line end and may be half written, so {NOTHING_STORED}: pass --growing to leave "
            "that line for a later import, or --yes if the file is finished"
        )
    return may_be_cut and not ask_yes_no(
        "The last line has no line end, so it may be half written. Store it too?"
    )


def not_compared(why: str) -> list[str]:
    """Return a warning that no check was made, if a person is watching. A script would get it at every run."""
    return [f"the rows are not compared with the stored events, because {why}"] if sys.stderr.isatty() else []


def repeat_warnings(
    target: Target,
    streams: Iterable[tuple[str, Iterator[Record]]],
    work: ProgressBar,
    *,
    are_timed: bool,
    once: bool,
) -> tuple[list[str], bool]:
    """Return warnings, and whether the import would store rows that a stream seems to have. Raises Unavailable.

    `once` says that the import gives ids to the rows, by which the stream recognises them. `are_timed` says that the
    file is a table with a time column.
    """
    connection = AsyncExitStack()
    warnings: list[str] = []
    with asyncio.Runner() as runner:
        store = runner.run(connection.enter_async_context(environment().connect(target)))
        try:
            for number, (stream_id, records) in enumerate(streams, 1):
                rows = (
                    row
                    for row in (with_chained_ids(records, stream_id) if once else records)
                    if not row.is_units
                )
                if not (first := list(islice(rows, RUN_ROWS))):
                    continue
                # `spread` is the number of short pages: `SPREAD_PAGES` divided by the stream's number, rounded up. The
                # streams of one file were probably imported together, so the later ones need fewer pages.
                spread = -(-SPREAD_PAGES // number)
                pages = runner.run(_sample(store.streams, stream_id, first[0].event, spread))
                times = [event.clock_us for page in pages for event in page if not event.lost]
                history = ImportCheck(store, stream_id, times, has_row_ids=once and are_timed)
                watched = history.watching(chain(first, rows))
                if pages and once:
                    repeats = Repeats(pages, first)
                    look_up = partial(_at_time_of, runner, store.streams, stream_id)
                    _compare(repeats, watched, pages, look_up, work, are_timed=are_timed)
                    if repeat := runner.run(_first_new(store, repeats.found())):
                        return [*warnings, _described(repeat)], True
                else:
                    # The stream has no events, or the import does not deduplicate. The rows are read only so that
                    # `history` sees them. For a new stream, the first rows are enough to show the file's order.
                    with suppress(InvalidRequest):
                        for _ in islice(watched, None if pages else ORDER_ROWS):
                            work.advance(1)
                warnings = warnings or runner.run(history.of_limits())
                if pages and (doubled := runner.run(history.of_roll_ups())):
                    return warnings + doubled, True
        except (InvalidRequest, StreamTombstoned):  # the import reports what is wrong with the file or stream
            return warnings, False
        except Forbidden:  # a token that may not read can still append
            return not_compared("the token does not allow it"), False
        except Unavailable as error:
            error.facts["appended"] = 0
            error.add_note(f"{NOTHING_STORED} before this")
            raise
        except ShoalError as error:
            return [f"the rows could not be compared with the stored events: {error.detail}"], False
        finally:
            runner.run(connection.aclose())
    return warnings, False


async def _sample(streams: Streams, stream_id: str, first: NewEvent, spread: int) -> list[list[Event]]:
    """Read the pages of a stream in which an earlier import of the same rows is most likely to be."""
    try:
        head = await streams.read_page(stream_id, None, SAMPLE_EVENTS)
    except StreamNotFound:
        return []
    pages = [head]
    if head.next is not None:
        pages.append(await streams.read_page(stream_id, None, SAMPLE_EVENTS, "backward"))
        # These are the versions between the first page and the last, with a small overlap into the first.
        between = range(head.next - RUN_ROWS, head.version + 1 - SAMPLE_EVENTS)
        # The pages of a shorter stream overlap, so that each run of rows lies whole in one of them.
        # The step is the length of `between` divided by `spread` and rounded up, but at least `RUN_ROWS`.
        starts = between[:: max(RUN_ROWS, -((between.start - between.stop) // spread))]
        pages += [await streams.read_page(stream_id, max(0, start), SPREAD_EVENTS) for start in starts]
        if (time := first.occurred_at) is not None:
            pages.append(await streams.read_page(stream_id, None, SAMPLE_EVENTS, since=time))
            pages.append(await streams.read_page(stream_id, None, SAMPLE_EVENTS, "backward", until=time))
    return [sorted(page.events, key=lambda event: event.version) for page in pages if page.events]


def _at_time_of(runner: asyncio.Runner, streams: Streams, stream_id: str, row: NewEvent) -> list[Event]:
    time = timestamp(parse_timestamp(row.occurred_at, "occurred_at"))
    return list(runner.run(streams.read_page(stream_id, None, SPREAD_EVENTS, since=time, until=time)).events)


def _compare(
    repeats: Repeats,
    rows: Iterable[Record],
    pages: list[list[Event]],
    look_up: Callable[[NewEvent], list[Event]],
    work: ProgressBar,
    *,
    are_timed: bool,
) -> None:
    """Pass the rows to `repeats`, with the ids that the import would give them."""
    # A faulty line only ends the comparison, because the import stores the rows before it, and then reports that line.
    with closing(RowIds(pages[0][0].stream_id)) as row_ids, suppress(InvalidRequest):
        # If a row is stored under a chained id, `RowIds` returns that id instead of a row id, as it does in the import.
        # Here it knows only the events given to `remember`. Without them, such a row could be taken for a repeat.
        row_ids.remember(chain.from_iterable(pages))
        for number, row in enumerate(rows):
            work.advance(1)
            if number % LOOKUP_ROWS == 0 and row.event.occurred_at is not None:
                stored = look_up(row.event)
                row_ids.remember(stored)
                repeats.add(stored)
            # `follow` must see every row. It returns whether some stored event has this row's values.
            if repeats.follow(row):
                # `misread` is set if older releases parsed the row's time wrongly, and is the event as they stored it.
                # Their id is a hash of that event, so `with_chained_ids` puts it there and not on `row.event`.
                chained_id = (row.misread or row.event).event_id
                event = row_ids.with_id(row.event) if are_timed else row.event
                # `compare` notes a repeat if a stored event also has the row's time, or if both end the same sequence
                # of values and other options could explain their times. A stored event with one of these two ids is
                # never reported, because the import recognises it.
                repeats.compare(row._replace(event=event), (chained_id, event.event_id))


async def _first_new(store: Store, found: list[Repeat]) -> Repeat | None:
    """Return a repeat that the import would really store. The first, the middle and the last one are tried.

    The stream may also have the row under this import's id, so that it would not be stored again. An append with an
    impossible version finds that out and stores nothing: it succeeds only for an event that the stream has.
    """
    for at in sorted({0, len(found) // 2, len(found) - 1}) if found else ():
        record, stored = found[at]
        try:
            await Appender(reuses_ids=False).append(store, stored.stream_id, MAX_VERSION, [record.event])
        except (WrongExpectedVersion, EventDeleted):
            # WrongExpectedVersion means that the id is new. EventDeleted means that its event was deleted with an
            # earlier stream of this name. The import does not skip such a row: it stores the row with --reuse-ids, and
            # otherwise fails and suggests that option.
            return found[at]
        except EventIdReused:  # the import refuses this row, and says so
            return None
    return None


def _described(repeat: Repeat) -> str:
    record, stored = repeat
    return (
        f"it seems that this import would store rows again: line {record.line}, for example, resembles "
        f"{visible(stored.stream_id)}@{stored.version}. Rows are recognised only with the same type and options as "
        "before, and files may overlap only with --time-column. Repeat the earlier options, or use another stream"
    )
