"""Prints lines and tables for people, and JSON for programs.

Text from a store is untrusted. Its control characters are escaped before they reach a terminal, and Rich never
interprets it as markup.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import chain
from pathlib import Path
from typing import Any

import click

from shoal.base.text import escape_controls, escape_lines
from shoal.errors import ShoalError
from shoal.model.event_json import printed_payload
from shoal.model.time.timestamps import EARLIEST_US, LATEST_US
from shoal.types import CBOR, JSON, Event, timestamp
from shoal_host.terminal.exits import json_document, one_line, visible


def print_json(value: Any) -> None:
    """Print one JSON document on one line."""
    click.echo(json_document(value))


def print_result(document: Any, *lines: str, as_json: bool) -> None:
    """Print a command's result: `document` with --json, and otherwise `lines` with control characters escaped."""
    if as_json:
        print_json(document)
    else:
        click.echo("\n".join(map(one_line, lines)))


def value_text(value: object) -> str:
    """Return a string unchanged, and any other value as JSON."""
    return value if isinstance(value, str) else json_document(value).decode()


def brief_payload(raw: bytes, content_type: str | None) -> str:
    """Return a payload on one line, escaped for a terminal."""
    if content_type == CBOR:
        raw = json_document(printed_payload(raw, content_type)["data"])
    elif content_type is not None and content_type != JSON:
        return f"<{len(raw)} bytes, {one_line(content_type)}>"
    if (text := raw.decode("utf-8", "replace")).isprintable():
        return text
    # Replacing line ends and tabs with spaces is safe, because JSON allows them only between tokens.
    return escape_controls(b" ".join(raw.splitlines()).replace(b"\t", b" ").decode("utf-8", "replace"))


def local_time(epoch_us: int) -> str:
    """Format `epoch_us` as a local date and time, to the millisecond."""
    try:
        when = datetime.fromtimestamp(epoch_us // 1_000_000)  # noqa: DTZ006 - the local time is wanted
    except (ValueError, OverflowError, OSError):  # outside the years 1 to 9999, or 1970 to 3000 on Windows
        return timestamp(min(max(epoch_us, EARLIEST_US), LATEST_US))
    return f"{when.isoformat(' ')}.{epoch_us // 1_000 % 1_000:03d}"


def print_events(events: Iterable[Event]) -> None:
    """Print a line for each event, with its time, stream, version, type and data, in one write."""
    lines = [
        f"{local_time(event.clock_us)}  {visible(event.stream_id)}@{event.version}  {visible(event.event_type)}  "
        f"{'(lost to damage)' if event.lost else brief_payload(event.data_raw, event.content_type)}\n"
        for event in events
    ]
    click.echo("".join(lines), nl=False)


def print_verbatim(text: str) -> None:
    """Print `text` without adding a line end. Control characters are escaped only if stdout is a terminal."""
    try:
        click.echo(
            escape_lines(text.replace("\r\n", "\n")) if sys.stdout.isatty() else text.encode(), nl=False
        )
    except OSError as error:
        error.add_note("check the disk that the output is redirected to")
        raise


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print an aligned table if stdout is a terminal, and otherwise tab-separated lines with a header."""
    if not sys.stdout.isatty():
        for row in chain([columns], rows):
            click.echo("\t".join(escape_controls(_shown(cell)) for cell in row))
        return
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        table.add_row(*(Text(escape_controls(_shown(cell))) for cell in row))
    Console().print(table)


def _shown(cell: object) -> str:
    if isinstance(cell, bytes):
        return f"<{len(cell)} bytes: {cell[:16].hex()}{'...' if len(cell) > 16 else ''}>"
    return "" if cell is None else str(cell)


def note_connection(lost: ShoalError | None) -> None:
    """Report a change in the connection to the node. `lost` is the error, or None after reconnecting."""
    if lost is None:
        note("shoal: reconnected to the node, nothing was missed")
    else:
        note(f"shoal: lost the connection to the node, waiting for it: {one_line(str(lost))}")


def note(text: str) -> None:
    """Print a message to stderr. A failure to print it is ignored."""
    with suppress(OSError):
        click.echo(escape_lines(text), err=True)


def print_status(text: str) -> None:
    """Print a status line to stdout. Errors are ignored, so a long-running command survives a closed stdout."""
    with suppress(OSError):
        click.echo(escape_lines(text))


def own_name() -> str:
    """Return the command by which the user can run this program from the current directory."""
    if shutil.which("shoal"):
        return "shoal"
    called = Path(sys.argv[0]).absolute()
    return str(called.relative_to(Path.cwd()) if called.is_relative_to(Path.cwd()) else called)
