"""What the commands that list something share: how much they print, and JSON of any length."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import click

from shoal.types import MAX_VERSION
from shoal_host.terminal.exits import json_document


def count_option(things: str, on_terminal: int) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the option `--count`, whose value the command passes to `most`."""
    text = f"Maximum number of {things}.  [default: all, but {on_terminal:,} on a terminal]"
    return click.option("--count", type=click.IntRange(1), help=text)


def most(count: int | None, on_terminal: int) -> int:
    """Return how many items to print. A script that gives no count gets all, because it would not see a hint."""
    return min(count or (on_terminal if sys.stdout.isatty() else MAX_VERSION), MAX_VERSION)


class JsonList:
    """Prints a JSON object whose first field is a list, without holding that list in memory.

    If the command fails before `finish`, the output is no valid JSON, so no program takes it for the whole list.
    """

    def __init__(self, name: str) -> None:
        self._opening = b'{"%b":[' % name.encode()
        self._has_items = False

    def add(self, items: Iterable[Any]) -> None:
        """Print more items."""
        if text := json_document([*items])[1:-1]:
            click.echo((b"," if self._has_items else self._opening) + text, nl=False)
            self._has_items = True

    def finish(self, fields: Mapping[str, Any]) -> None:
        """End the list, and print the object's other fields."""
        rest = b"," + json_document(fields)[1:] if fields else b"}"
        click.echo((b"" if self._has_items else self._opening) + b"]" + rest)
