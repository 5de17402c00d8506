"""Prints events, both for commands that read stored events and for commands that follow new ones."""

from __future__ import annotations

import os
import sys
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, Self, cast

import click

from shoal.errors import BeginningRemoved, StreamNotFound
from shoal.model.event_json import printed
from shoal.store.api import Store
from shoal.store.common.tails import BatchedTail
from shoal.types import MAX_VERSION, CaughtUp, Event, EventFilter
from shoal_host.arguments.csv_format import bom_option
from shoal_host.arguments.options import Target, with_options, with_store
from shoal_host.event_files.csv_export import EventTable
from shoal_host.terminal.exits import json_lines
from shoal_host.terminal.listings import JsonList, most
from shoal_host.terminal.output import note, note_connection, print_events, print_verbatim

PAGE: Final = 3_000
ON_TERMINAL: Final = 100
_PER_WRITE: Final = 100
"""A write for each event would be slow. One for a whole page would hold several copies of its megabytes."""


def csv_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--csv` and `--bom` to a command."""
    return with_options(
        command,
        click.option(
            "--csv",
            "as_csv",
            is_flag=True,
            help="Print a table for spreadsheets, with a column for each field; all events unless --count is given.",
        ),
        bom_option,
    )


def _redirected_to() -> Path | None:
    """Return the file that stdout goes to, if the system tells, and if another file may be created beside it."""
    path = Path(os.path.realpath("/proc/self/fd/1"))
    return path if os.access(path.parent, os.W_OK | os.X_OK) and path.is_file() else None


class EventOutput:
    """Prints events one per line as they arrive, or as one JSON document, or collects them for a CSV table."""

    def __init__(self, count: int | None, *, as_json: bool, as_csv: bool, bom: bool) -> None:
        if as_csv and as_json:
            raise click.UsageError("--csv and --json exclude each other")
        if bom and not as_csv:
            raise click.UsageError("--bom applies only to a table: add --csv")
        self.limit = most(count, MAX_VERSION if as_csv else ON_TERMINAL)
        self._count_given = count is not None
        self._as_json = as_json
        self._as_csv = as_csv
        self._bom = bom
        self._json = JsonList("events")
        # The columns are known only after the last event, so the rows wait in a temporary file. If possible, that lies
        # beside the output, on the disk that must have room for the table anyway.
        self._table = EventTable(_redirected_to())
        self._found = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._table.close()

    def add(self, events: list[Event]) -> None:
        """Print or collect the events of one page."""
        self._found |= bool(events)
        if self._as_csv:
            self._table.take(events)
            return
        for first in range(0, len(events), _PER_WRITE):
            some = events[first : first + _PER_WRITE]
            if self._as_json:
                self._json.add(map(printed, some))
            else:
                print_events(some)

    def finish(self, document: dict[str, Any], more: str | None) -> None:
        """Print the collected events. With --json, `document` has the other fields.

        `more` is a hint that tells the user how to get the next page.
        """
        if self._as_json:
            self._json.finish(document)
        elif self._as_csv:
            # The byte order mark, and the note that recommends it, are for Excel, and of no use on a terminal.
            to_file = not sys.stdout.isatty()
            notes = self._table.write(print_verbatim, bom=self._bom and to_file)
            for text in notes if to_file else ():
                note(f"shoal: {text}")
        # A script that has set --count needs no hint. But the default limit must never cut a result off in silence.
        if more is not None and (sys.stderr.isatty() or not self._count_given):
            note(more)
        if not self._found and not self._as_json:
            note("no event was found")


def note_removed(first_version: int) -> None:
    """Tell the user that the output lacks the events of a stream before this version."""
    note(f"the events before version {first_version} were removed by retention or scavenging")


def note_gap(position: int) -> None:
    """Tell the user that the output may lack selected events up to this position."""
    note(f"events up to position {position} may be missing, because retention or scavenging has removed some")


def print_live(
    target: Target,
    batches: Callable[[Store], AsyncIterator[list[Event]]],
    count: int | None,
    *,
    as_json: bool,
) -> None:
    """Print events one per line as they arrive, until Ctrl-C or until `count` are printed."""

    async def follow(store: Store) -> None:
        left = count or MAX_VERSION
        async for events in batches(store):
            if as_json:
                click.echo(json_lines(map(printed, events[:left])), nl=False)
            else:
                print_events(events[:left])
            left -= len(events)
            if left <= 0:
                return

    with_store(target if as_json else replace(target, on_tail=note_connection), follow)


async def live_events(
    store: Store, selection: EventFilter, after: int | None, stream_id: str | None
) -> AsyncIterator[list[Event]]:
    """Yield the remaining events after a position, and new ones, in batches as they arrive. Tell of each gap."""
    streams = store.streams
    # A tail from the beginning accepts the gaps that there are, so the user must learn of them here.
    wants_all = after == 0 and selection.since is None
    if stream_id is not None:
        # This read raises an error if the stream was deleted permanently. If the stream does not exist yet, the loop
        # below waits for it.
        with suppress(StreamNotFound):
            if (begins_at := (await streams.read_page(stream_id, None, 1)).begins_at) and wants_all:
                note_removed(begins_at)
    elif wants_all and (last := (await streams.read_events(selection, 0, 1)).removed_through):
        note_gap(last)
    # A tail that accepts gaps does not report them, so it runs only until it has passed the known one.
    gap_end = 0
    while True:
        try:
            async with streams.tail(selection, after, stream_id, allow_removed=bool(gap_end)) as items:
                async for first in items:
                    batch = [first, *cast("BatchedTail", items).rest_of_batch()]
                    if gap_end:
                        del batch[bisect_left(batch, gap_end, key=attrgetter("position")) + 1 :]
                    after = batch[-1].position
                    yield [item for item in batch if not isinstance(item, CaughtUp)]
                    if gap_end and after >= gap_end:
                        gap_end = 0
                        break
        except BeginningRemoved as gap:
            gap_end = gap.facts["position"]
            if gap.stream_id:
                note_removed(gap.first_version)
            else:
                note_gap(gap_end)
