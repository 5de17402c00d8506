"""The options for the start position, shared by `subscribe`, `subscription watch` and `subscription reset`."""

from __future__ import annotations

from typing import Any

import click

from shoal.types import MAX_VERSION


class _Start(click.ParamType[str | int]):
    """The parameter type for a subscription's start: `beginning`, `end` or a position."""

    name = "START"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str | int:
        if value in ("beginning", "end"):
            return str(value)
        text = str(value)
        if text.isascii() and text.isdigit() and int(text) <= MAX_VERSION:
            return int(text)
        return self.fail(f"{text!r} is not beginning, end or a position", param, ctx)


START = _Start()

from_option = click.option(
    "--from",
    "start_from",
    type=START,
    metavar="[beginning|end]",
    help="Begin with the first event, or with the next new one.",
)
after_option = click.option(
    "--after", type=click.IntRange(0, MAX_VERSION), metavar="POSITION", help="Begin after this position."
)


def start(start_from: str | int | None, after: int | None) -> str | int | None:
    """Return the value of --from or --after, or None if neither was given."""
    if start_from is not None and after is not None:
        raise click.UsageError("give --from or --after, not both")
    return start_from if after is None else after
