"""Parses expected versions, and the position at which a subscription starts."""

from __future__ import annotations

from typing import Final

import click

from shoal.types import ANY_VERSION, MAX_VERSION, NO_STREAM, STREAM_EXISTS
from shoal_host.terminal.exits import one_line

_EXPECTED_VERSIONS: Final = {"any": ANY_VERSION, "none": NO_STREAM, "exists": STREAM_EXISTS}


def parse_expected_version(text: str) -> int:
    """Parse `any`, `none`, `exists` or a version. Raises ValueError."""
    if text in _EXPECTED_VERSIONS:
        return _EXPECTED_VERSIONS[text]
    if not _is_version(text):
        raise ValueError(f"{one_line(text)!r} is not any, none, exists or a version number (0 or higher)")
    return int(text)


def parse_start(text: str) -> str | int:
    """Parse `beginning`, `end` or a position. Raises ValueError."""
    if text in {"beginning", "end"}:
        return text
    if not _is_version(text):
        raise ValueError(f"{text!r} is not beginning, end or a position")
    return int(text)


def _is_version(text: str) -> bool:
    return text.isascii() and text.isdigit() and int(text) <= MAX_VERSION


from_option = click.option(
    "--from",
    "start_from",
    type=parse_start,
    metavar="[beginning|end]",
    help="Begin with the first stored event, or with the next event that is appended.",
)
after_option = click.option(
    "--after", type=click.IntRange(0, MAX_VERSION), metavar="POSITION", help="Begin after this position."
)


def chosen_start(start_from: str | int | None, after: int | None) -> str | int | None:
    """Return the value of --from or --after, or None if neither was given."""
    if start_from is not None and after is not None:
        raise click.UsageError("give --from or --after, not both")
    return start_from if after is None else after
