"""Prints events, both for commands that read stored events and for commands that follow new ones."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Self

import click

from shoal.errors import StreamNotFound
from shoal.model.event_json import event_fields
from shoal.store.api import Store
from shoal.types import MAX_VERSION, CaughtUp, Event, EventFilter, StreamPage
from shoal_host.arguments.csv_format import bom_option
from shoal_host.arguments.options import Target, with_options, with_store
from shoal_host.event_files.csv_export import EventTable
from shoal_host.terminal.output import note, note_connection, print_event, print_json, print_verbatim

PAGE: Final = 1_000
DEFAULT_COUNT: Final = 100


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
    """Prints events one per line as they arrive, or collects them for one JSON document or CSV table."""

    def __init__(self, count: int | None, *, as_json: bool, as_csv: bool, bom: bool) -> None:
        if as_csv and as_json:
            raise click.UsageError("--csv and --json exclude each other")
        if bom and not as_csv:
            raise click.UsageError("--bom applies only to a table: add --csv")
        self.limit = count or (MAX_VERSION if as_csv else DEFAULT_COUNT)
        self._count_given = count is not None
        self._as_json = as_json
        self._as_csv = as_csv
        self._bom = bom
        self._events: list[Event] = []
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
        if self._as_json:
            self._events += events
        elif self._as_csv:
            self._table.take(events)
        else:
            for event in events:
                print_event(event)

    def finish(self, document: dict[str, Any], more: str | None) -> None:
        """Print the collected events. With --json they are added to `document`.

        `more` is a hint that tells the user how to get the next page.
        """
        if self._as_json:
            print_json(document | {"events": [event_fields(event) for event in self._events]})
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


def note_removed(page: StreamPage) -> None:
    """Tell the user if the first events of the page's stream were removed."""
    if page.begins_at is not None:
        note(f"the events before version {page.begins_at} were removed by retention or scavenging")


def print_live(
    target: Target, events: Callable[[Store], AsyncIterator[Event]], count: int | None, *, as_json: bool
) -> None:
    """Print events one per line as they arrive, until Ctrl-C or until `count` are printed."""

    async def follow(store: Store) -> None:
        printed = 0
        async for event in events(store):
            if as_json:
                print_json(event_fields(event))
            else:
                print_event(event)
            printed += 1
            if printed == count:
                return

    with_store(target if as_json else replace(target, on_tail=note_connection), follow)


async def live_events(
    store: Store, selection: EventFilter, after: int | None, stream_id: str | None
) -> AsyncIterator[Event]:
    """Yield the events after a position, and new ones as they arrive."""
    if stream_id is not None:
        # This read raises an error if the stream was deleted permanently. If the stream does not exist yet, the loop
        # below waits for it.
        with suppress(StreamNotFound):
            page = await store.streams.read_page(stream_id, None, 1)
            # The user has asked for the whole stream, and so should learn if its beginning is gone.
            if after == 0 and selection.since is None:
                note_removed(page)
    async for item in store.streams.tail(selection, after, stream_id):
        if not isinstance(item, CaughtUp):
            yield item
