"""What commands print: lines and tables for people, JSON for programs.

Whatever comes from a store is data: before it reaches a terminal, characters that a terminal obeys are
shown as escapes, and Rich never reads it as markup.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import click

from shoal.base.text import escape_controls, escape_lines
from shoal.errors import ShoalError
from shoal.model.event_json import printed_payload
from shoal.types import CBOR, JSON, Appended, Event
from shoal_host.terminal.exits import json_document, one_line, visible


def print_json(value: Any) -> None:
    """One JSON document on one line."""
    click.echo(json_document(value))


def appended_fields(result: Appended) -> dict[str, Any]:
    """An append's result as HTTP gives it."""
    return {
        "stream_id": result.stream_id,
        "first_version": result.first_version,
        "version": result.version,
        "position": result.position,
        "duplicate": result.duplicate,
    }


def brief_payload(raw: bytes, content_type: str | None) -> str:
    """A payload on one line, fit for a terminal."""
    if content_type not in {None, JSON, CBOR}:
        return f"<{len(raw)} bytes, {one_line(content_type or '')}>"
    text = raw if content_type != CBOR else json_document(printed_payload(raw, content_type)["data"])
    # In JSON, a line end or a tab can only be white space between two tokens.
    return escape_controls(b" ".join(text.splitlines()).replace(b"\t", b" ").decode("utf-8", "replace"))


def local_time(epoch_us: int) -> str:
    """Date and time of day here, to the millisecond."""
    return datetime.fromtimestamp(epoch_us / 1_000_000).astimezone().isoformat(" ", "milliseconds")[:23]


def print_event(event: Event) -> None:
    """One line: when, where, what."""
    place = f"{visible(event.stream_id)}@{event.version}"
    payload = brief_payload(event.data_raw, event.content_type)
    click.echo(f"{local_time(event.clock_us)}  {place}  {visible(event.event_type)}  {payload}")


def print_verbatim(text: str) -> None:
    """Print text without adding a line end. A file or pipe gets every character, and a terminal gets escapes."""
    click.echo(escape_lines(text.replace("\r\n", "\n")) if sys.stdout.isatty() else text.encode(), nl=False)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """A table on a terminal; tab-separated lines with a heading for anything else."""
    if not sys.stdout.isatty():
        for row in (columns, *rows):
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


def note_board(lost: ShoalError | None) -> None:
    """A board that is followed was lost, or is there again (None)."""
    if lost is None:
        note("shoal: the board is there again, nothing was missed")
    else:
        note(f"shoal: the board is lost, waiting for it: {one_line(str(lost))}")


def note(text: str) -> None:
    """A remark for people, beside what a program would read. One that cannot be printed ends nothing."""
    with suppress(OSError):
        click.echo(escape_lines(text), err=True)


def print_status(text: str) -> None:
    """A line for people from a command that keeps something running, which goes on if it cannot be printed."""
    with suppress(OSError):
        click.echo(escape_lines(text))


def own_name() -> str:
    """How a person calls this program from here."""
    if shutil.which("shoal"):
        return "shoal"
    called = Path(sys.argv[0]).absolute()
    return str(called.relative_to(Path.cwd()) if called.is_relative_to(Path.cwd()) else called)
