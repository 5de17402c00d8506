"""Finds the rows of a growing file that a later cell has given another meaning.

For twelve nights, a logger's 03.01.2026 to 03.12.2026 are imported with the day first, as is usual with dots. Then
03.13.2026 shows that the month is first. The rows get new times, and so the stream would not recognise them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from shoal.errors import InvalidRequest
from shoal.types import NewEvent
from shoal_host.event_files.layout import TableOptions
from shoal_host.event_files.records import Record, StreamRecords


class Reread(NamedTuple):
    """A row as an earlier import would have stored it, and as this one would. Both events have their ids."""

    stream_id: str
    line: int
    before: NewEvent
    now: NewEvent


def as_before(options: TableOptions) -> TableOptions | None:
    """Return the options that read doubtful cells as if no cell had decided, or None if that changes nothing."""
    decimal, order = (
        each._replace(spares_usual=True) if each and each.is_unusual else each
        for each in (options.found_decimal, options.found_order)
    )
    before = options._replace(found_decimal=decimal, found_order=order)
    return None if before == options else before


def reread_rows(before: StreamRecords, now: StreamRecords) -> Iterator[Reread]:
    """Yield the first and the last row of each stream that differ between two readings of one file."""
    # In its former meaning, a time may be one that the clocks skipped. No earlier import has passed such a row.
    with suppress(InvalidRequest):
        for (stream_id, former), (_, present) in zip(before, now, strict=False):
            pairs = zip(former, present, strict=False)
            for old, new in _ends(pair for pair in pairs if _content(pair[0]) != _content(pair[1])):
                yield Reread(stream_id, new.line, old.event, new.event)


def _content(record: Record) -> tuple[object, object]:
    return record.event.data, record.event.occurred_at


def _ends(pairs: Iterable[tuple[Record, Record]]) -> Iterator[tuple[Record, Record]]:
    last = None
    for number, pair in enumerate(pairs):
        if number:
            last = pair
        else:
            yield pair
    if last is not None:
        yield last
