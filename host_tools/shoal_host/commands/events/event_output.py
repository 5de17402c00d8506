"""The output that `shoal read` and `shoal query` share: how many events are shown, and in which format."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final, Self, TypeVar

import click

from shoal.model.event_json import event_fields
from shoal.types import Event
from shoal_host.event_files.csv_export import EventTable
from shoal_host.terminal.output import note, print_event, print_json, print_verbatim

F = TypeVar("F", bound=Callable[..., Any])

PAGE: Final = 1_000
DEFAULT_COUNT: Final = 100


def csv_options(command: F) -> F:
    """Add `--csv` and `--bom` to a command."""
    command = click.option(
        "--bom",
        is_flag=True,
        help="With --csv, begin with the byte-order mark that Excel needs to read the table as UTF-8.",
    )(command)
    return click.option(
        "--csv",
        "as_csv",
        is_flag=True,
        help="Print a table for spreadsheets, with a column for each field; all events unless --count is given.",
    )(command)


class EventOutput:
    """Prints events one per line as they arrive, or collects them for one JSON document or CSV table."""

    def __init__(self, count: int | None, *, as_json: bool, as_csv: bool, bom: bool) -> None:
        if as_csv and as_json:
            raise click.UsageError("--csv and --json exclude each other")
        if bom and not as_csv:
            raise click.UsageError("--bom applies only to a table: add --csv")
        self.limit = count or (sys.maxsize if as_csv else DEFAULT_COUNT)
        self._count_given = count is not None
        self._as_json, self._as_csv, self._bom = as_json, as_csv, bom
        self._events: list[Event] = []
        self._table = EventTable()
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
            if self._bom and not sys.stdout.isatty():
                print_verbatim("\ufeff")
            self._table.write(print_verbatim)
        elif more is not None and (sys.stderr.isatty() or not self._count_given):
            note(more)
        if not self._found and not self._as_json:
            note("no event was found")
