"""Compares a file with the stored events before `shoal append` stores any of it.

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
import sys
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, closing
from functools import partial
from itertools import chain, islice
from typing import Final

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
from shoal.types import MAX_VERSION, NO_STREAM, Event, NewEvent, timestamp
from shoal_host.arguments.options import Target, environment, with_store
from shoal_host.commands.events.history_checks import ImportCheck
from shoal_host.commands.start.append_lines import Appender
from shoal_host.event_files.event_ids import RowIds, with_chained_ids
from shoal_host.event_files.records import Record, StreamRecords
from shoal_host.event_files.repeats import RUN_ROWS, Repeat, Repeats
from shoal_host.event_files.rereading import Reread
from shoal_host.terminal.exits import visible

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


def not_compared(why: str) -> list[str]:
    """Return a warning that no check was made, if a person is watching. A script would get it at every run."""
    return [f"the rows are not compared with the stored events, because {why}"] if sys.stderr.isatty() else []


def repeat_warnings(
    target: Target,
    streams: StreamRecords,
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
                    _compare(repeats, watched, pages, look_up, are_timed=are_timed)
                    if repeat := runner.run(_first_new(store, repeats.found())):
                        return [*warnings, _described(repeat)], True
                else:
                    # The stream has no events, or the import does not deduplicate. The rows are read only so that
                    # `history` sees them. For a new stream, the first rows are enough to show the file's order.
                    deque(islice(watched, None if pages else ORDER_ROWS), 0)
                warnings = warnings or runner.run(history.of_limits())
                if pages and (doubled := runner.run(history.of_roll_ups())):
                    return warnings + doubled, True
        except (
            InvalidRequest,
            StreamTombstoned,
        ):  # the import reports what the node has against a row or stream
            return warnings, False
        except Forbidden:  # a token that may not read can still append
            return not_compared("the token does not allow it"), False
        except Unavailable:
            raise
        except ShoalError as error:
            return [f"the rows could not be compared with the stored events: {error.detail}"], False
        finally:
            runner.run(connection.aclose())
    return warnings, False


async def are_new(stream_ids: Iterable[str], store: Store) -> bool:
    """Return whether none of the streams exists."""
    for stream_id in stream_ids:
        # An append with an impossible version stores nothing, and tells also a token that may not read.
        try:
            await store.streams.append(stream_id, MAX_VERSION, [NewEvent("probe", None)])
        except WrongExpectedVersion as error:
            if error.actual != NO_STREAM:
                return False
        except (InvalidRequest, Forbidden, StreamTombstoned):  # the import reports those
            return False
    return True


def reread_warnings(target: Target, rows: Iterable[Reread]) -> list[str]:
    """Warn if a stream has a row only in the meaning that it had before the file got its deciding cell."""
    for row in rows:
        if with_store(target, partial(_has_only_former, row)):
            return [
                (
                    f"{visible(row.stream_id)} has line {row.line} with another meaning, from an import in which no "
                    "cell showed the order of day and month, or the decimal sign. Such rows would be stored again, "
                    "beside the wrong ones: import the file into a new stream"
                )
            ]
    return []


async def _has_only_former(row: Reread, store: Store) -> bool:
    return await _has(store, row.stream_id, row.before) and not await _has(store, row.stream_id, row.now)


async def _has(store: Store, stream_id: str, event: NewEvent) -> bool:
    try:
        await store.streams.append(stream_id, MAX_VERSION, [event])
    except (WrongExpectedVersion, EventDeleted, EventIdReused, InvalidRequest, Forbidden, StreamTombstoned):
        return False
    return True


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
    *,
    are_timed: bool,
) -> None:
    """Pass the rows to `repeats`, with the ids that the import would give them."""
    with closing(RowIds(pages[0][0].stream_id)) as row_ids:
        # If a row is stored under a chained id, `RowIds` returns that id instead of a row id, as it does in the import.
        # Here it knows only the events given to `remember`. Without them, such a row could be taken for a repeat.
        row_ids.remember(chain.from_iterable(pages))
        for number, row in enumerate(rows):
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
