"""Compares a file with the stored events before `shoal append` stores any of it.

For example, a file is imported a second time with another --time-zone. Its rows then get other event ids, so the node
would store them again. `repeat_warnings` looks for such *repeats* in each stream:

1. `_first_pages` and `_sample` read some pages of the stored events.
2. `_repeats` passes the file's rows to `Repeats`, which finds those that resemble a stored event.
3. `_first_new` asks the node whether it would really store such a row.

The rows also pass an `ImportCheck`, which warns of conflicts with retention limits and roll-ups.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing, closing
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
from shoal.store.transfer.stream_probes import GROUP_STREAMS, REFUSALS
from shoal.store.transfer.together import CALLS_AT_ONCE, together
from shoal.types import MAX_VERSION, Event, NewEvent, StreamPage, timestamp
from shoal_host.commands.events.history_checks import ImportCheck, SizeLimits
from shoal_host.commands.start.append_probes import Survey, are_unknown, may_exist
from shoal_host.commands.start.appender import Appender
from shoal_host.event_files.event_ids import Chain, FormerIds
from shoal_host.event_files.records import Record, StreamRecords
from shoal_host.event_files.repeats import RUN_ROWS, Repeat, Repeats
from shoal_host.event_files.rereading import Reread
from shoal_host.terminal.exits import visible
from shoal_host.terminal.progress import ProgressBar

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


async def repeat_warnings(
    streams: StreamRecords, survey: Survey, work: ProgressBar, store: Store, *, are_timed: bool, once: bool
) -> tuple[list[str], bool]:
    """Return warnings, and whether the import would store rows that a stream seems to have. Raises Unavailable.

    The streams are sorted by id, and their records can be read many times. `once` says that the records have ids, by
    which the stream recognises them. `are_timed` says that the file is a table with a time column.
    `survey` gets each stream's first page.
    """
    warnings: list[str] = []
    limits = SizeLimits(store)
    number = 0
    try:
        async with aclosing(_first_pages(store.streams, streams)) as with_pages:
            async for stream_id, rows, head in with_pages:
                survey.add(stream_id, head)
                number += 1
                # `spread` is the number of short pages: `SPREAD_PAGES` divided by the stream's number, rounded up. The
                # streams of one file were probably imported together, so the later ones need fewer pages.
                spread = -(-SPREAD_PAGES // number)
                pages = await _sample(store.streams, head, rows, spread) if head else []
                if head and pages and once:
                    found = await _repeats(store.streams, head, pages, rows, work, are_timed=are_timed)
                    if repeat := await _first_new(store, found):
                        return [*warnings, _described(repeat)], True
                history = ImportCheck(store, stream_id, [*chain.from_iterable(pages)])
                # For a new stream, the first rows are enough to show the file's order.
                history.watch(islice(rows, None if pages else ORDER_ROWS))
                warnings = warnings or await history.of_limits(limits)
                # Only a stream whose first events were removed can have roll-ups.
                if pages and pages[0][0].version and (doubled := await history.of_roll_ups()):
                    return warnings + doubled, True
                work.advance(0)
    except (InvalidRequest, StreamTombstoned):  # the import reports what the node has against a row or stream
        return warnings, False
    except Forbidden:  # a token that may not read can still append
        return not_compared("the token does not allow it"), False
    except Unavailable:
        raise
    except ShoalError as error:
        return [f"the rows could not be compared with the stored events: {error.detail}"], False
    return warnings, False


async def reread_warnings(rows: Iterable[Reread], store: Store) -> list[str]:
    """Warn if a stream has a row only in the meaning that it had before the file got its deciding cell."""
    rest = iter(rows)
    while some := [*islice(rest, GROUP_STREAMS)]:
        former: dict[str, list[NewEvent]] = {}
        for row in some:
            former.setdefault(row.stream_id, []).append(row.before)
        for row in () if await are_unknown(store.streams, former) else some:
            if await _has(store, row.stream_id, row.before) and not await _has(store, row.stream_id, row.now):
                return [
                    (
                        f"{visible(row.stream_id)} has line {row.line} with another meaning, from an import in which "
                        "no cell showed the order of day and month, or the decimal sign. Such rows would be stored "
                        "again, beside the wrong ones: import the file into a new stream"
                    )
                ]
    return []


async def _has(store: Store, stream_id: str, event: NewEvent) -> bool:
    try:
        await store.streams.append(stream_id, MAX_VERSION, [event])
    except REFUSALS:
        return False
    return True


async def _first_pages(
    streams: Streams, rows: StreamRecords
) -> AsyncGenerator[tuple[str, Iterable[Record], StreamPage | None]]:
    """Yield each stream's id and rows, with its first page if it exists."""
    rest = iter(rows)
    while group := dict(islice(rest, GROUP_STREAMS)):
        unread = await may_exist(streams, [*group])
        pages: dict[str, StreamPage | ShoalError] = {}
        for stream_id, its_rows in group.items():
            if unread and unread[0] == stream_id:
                some = unread[:CALLS_AT_ONCE]
                del unread[:CALLS_AT_ONCE]
                pages = dict(
                    zip(some, await together(_short_page(streams, each) for each in some), strict=True)
                )
            page = pages.get(stream_id)
            if isinstance(page, StreamNotFound):
                page = None
            elif isinstance(page, ShoalError):
                raise page
            elif page is not None and page.next is not None:
                page = await streams.read_page(stream_id, None, SAMPLE_EVENTS)
            yield stream_id, its_rows, page


async def _short_page(streams: Streams, stream_id: str) -> StreamPage | ShoalError:
    """Return a page that takes little memory beside many others, or the error, which must wait for its turn."""
    try:
        return await streams.read_page(stream_id, None, min(SAMPLE_EVENTS, SPREAD_EVENTS))
    except ShoalError as error:
        return error


async def _sample(
    streams: Streams, head: StreamPage, rows: Iterable[Record], spread: int
) -> list[list[Event]]:
    """Read the pages of a stream in which an earlier import of the same rows is most likely to be."""
    stream_id = head.stream_id
    pages = [head]
    if head.next is not None:
        pages.append(await streams.read_page(stream_id, None, SAMPLE_EVENTS, "backward"))
        # These are the versions between the first page and the last, with a small overlap into the first.
        between = range(head.next - RUN_ROWS, head.version + 1 - SAMPLE_EVENTS)
        # The pages of a shorter stream overlap, so that each run of rows lies whole in one of them.
        # The step is the length of `between` divided by `spread` and rounded up, but at least `RUN_ROWS`.
        starts = between[:: max(RUN_ROWS, -((between.start - between.stop) // spread))]
        pages += await together(
            streams.read_page(stream_id, max(0, start), SPREAD_EVENTS) for start in starts
        )
        if (time := next(iter(rows)).event.occurred_at) is not None:
            pages.append(await streams.read_page(stream_id, None, SAMPLE_EVENTS, since=time))
            pages.append(await streams.read_page(stream_id, None, SAMPLE_EVENTS, "backward", until=time))
    return [sorted(page.events, key=lambda event: event.version) for page in pages if page.events]


async def _at_times_of(streams: Streams, stream_id: str, rows: Iterable[Record]) -> list[Event]:
    """Return the events that have the time of one in `LOOKUP_ROWS` rows."""

    async def at(time_us: int) -> list[Event]:
        time = timestamp(time_us)
        return (await streams.read_page(stream_id, None, SPREAD_EVENTS, since=time, until=time)).events

    times = (row.event.occurred_at for row in islice(rows, 0, None, LOOKUP_ROWS))
    distinct = {parse_timestamp(time, "occurred_at") for time in times if time is not None}
    return [*chain.from_iterable(await together(map(at, sorted(distinct))))]


async def _repeats(
    streams: Streams,
    head: StreamPage,
    pages: list[list[Event]],
    rows: Iterable[Record],
    work: ProgressBar,
    *,
    are_timed: bool,
) -> list[Repeat]:
    """Return the rows that resemble a stored event which the import does not recognise."""
    stream_id = head.stream_id
    at_times = [] if head.next is None else await _at_times_of(streams, stream_id, rows)
    stored = [*chain(*pages, at_times)]
    if not {event.event_id for event in stored}.difference(row.event.event_id for row in rows):
        return []
    repeats = Repeats(pages, [*islice(rows, RUN_ROWS)])
    repeats.add(at_times)
    with closing(FormerIds(stream_id)) as former:
        # A row that is stored under a chained id is sent with that id, and must not be taken for a repeat.
        former.remember(stored if are_timed else ())
        chained = Chain(stream_id, are_timed=True) if former.has_chained else None
        for row in rows:
            work.advance(0)
            chained_id = chained.event_of(row).event_id if chained else None
            # `follow` must see every row. It returns whether some stored event has this row's values.
            if repeats.follow(row):
                sent = former.to_send(row)
                # `compare` notes a repeat if a stored event also has the row's time, or if both end the same sequence
                # of values and other options could explain their times. A stored event with one of these two ids is
                # never reported, because the import recognises it.
                repeats.compare(sent, (chained_id, sent.event.event_id))
    return repeats.found()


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
