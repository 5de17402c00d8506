"""Parses times that users type, such as `yesterday`, `2h` or `2026-12-12 18:00`. Times without a zone are local."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Any, Final, Literal

import click

from shoal.errors import InvalidRequest
from shoal.model.time.timestamps import occurred, parse_timestamp
from shoal_host.arguments.amounts import duration_us
from shoal_host.terminal.exits import one_line

Edge = Literal["since", "until", "at"]
"""The role of a time: the start of a range (`since`), the end of a range (`until`), or an event's time (`at`).

A date without a time means the start of that day for `since`, and the end of that day for `until`.
"""

_LOCAL: Final = re.compile(
    r"(?P<day>today|yesterday|[0-9]{4}-[0-9]{2}-[0-9]{2})?"
    r"(?:(?:^|[ t])(?P<time>[0-9]{2}:[0-9]{2}(:[0-9]{2}(\.[0-9]+)?)?))?",
    re.ASCII,
)
_NUMBER: Final = re.compile(r"0|-?[1-9][0-9]{8,18}", re.ASCII)
"""Matches a timestamp in microseconds: 0, or a number of at least nine digits.

A shorter number is more likely a year, or a date without dashes.
"""
_WITH_ZONE: Final = re.compile(r"(.*[0-9]:[0-9:.]*) ?(?:z|utc|gmt|([+-][0-9]{2}):?([0-9]{2}))", re.ASCII)
_EXAMPLES: Final = (
    "write yesterday, 'yesterday 18:00', 18:00, 2h, '90m ago', 2026-12-12, '2026-12-12 18:00' (in this machine's time "
    "zone) or 2026-12-12T18:00:00+01:00"
)


class _Unclear(ValueError):
    """Raised for a local time that occurred twice or never, because of a change such as daylight saving time."""


def read_time(text: str, edge: Edge, now: datetime, zone: tzinfo | None = None) -> int:
    """Parse a time that a user typed into microseconds since 1970.

    `zone` is the user's time zone, or None for this machine's zone. Raises ValueError with examples of valid input.
    """
    typed = " ".join(text.lower().split())
    if _NUMBER.fullmatch(typed):
        try:
            return occurred(typed, "the time")
        except InvalidRequest as error:
            raise ValueError(error.detail) from error
    try:
        if typed == "now":
            return parse_timestamp(now, edge)
        if zoned := _WITH_ZONE.fullmatch(typed):
            return parse_timestamp(
                f"{zoned[1].replace(' ', 't')}{zoned[2] or '+00'}:{zoned[3] or '00'}", edge
            )
        if (ago_us := duration_us(typed.removesuffix(" ago"))) is not None:
            return parse_timestamp(now.astimezone(UTC) - timedelta(microseconds=ago_us), edge)
        if typed and (local := _LOCAL.fullmatch(typed)):
            return _of_local(local["day"], local["time"], edge, now.astimezone(zone).date(), zone)
    except _Unclear:
        raise
    except (ValueError, OverflowError, InvalidRequest):
        pass  # the text has the form of a time but is invalid, which is reported below
    raise ValueError(f"{one_line(repr(text))} is not a time: {_EXAMPLES}")


def _of_local(day: str | None, clock: str | None, edge: Edge, today: date, zone: tzinfo | None) -> int:
    """Convert a local date or time to microseconds since 1970.

    A change of the clocks can give a local time two interpretations. The earlier one is then used for `since`, and the
    later one for `until`, so that the range is as wide as possible.
    """
    if day == "yesterday":
        on = today - timedelta(days=1)
    else:
        on = today if day in {None, "today"} else date.fromisoformat(str(day))
    at = (time.max if edge == "until" else time.min) if clock is None else time.fromisoformat(clock)
    both = [_placed(datetime.combine(on, at.replace(fold=fold)), zone) for fold in (0, 1)]
    if edge == "at" and clock is not None and both[0] != both[1]:
        raise _Unclear(
            f"{on} {clock} came twice or never, because the clocks changed: write it with its UTC offset, as in "
            f"{min(both).astimezone(zone).isoformat()}"
        )
    return parse_timestamp(max(both) if edge == "until" else min(both), edge)


def _placed(local: datetime, zone: tzinfo | None) -> datetime:
    """Convert a local time to UTC.

    Within one zone, Python treats both occurrences of a repeated local time as equal. In UTC they differ.
    """
    return (local if zone is None else local.replace(tzinfo=zone)).astimezone(UTC)


class When(click.ParamType[int]):
    """A Click type that parses a time into microseconds since 1970."""

    name = "TIME"

    def __init__(self, edge: Edge) -> None:
        self._edge = edge

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        if self._edge != "at" and _NUMBER.fullmatch(value):
            # A small number is either a time in 1970 or in the wrong unit. The node decides which.
            return int(value)
        try:
            return read_time(value, self._edge, datetime.now(UTC))
        except ValueError as error:
            return self.fail(str(error), param, ctx)


since_option: Final = click.option(
    "--since",
    type=When("since"),
    metavar="TIME",
    help="Events that happened at or after this time: yesterday, 2h, 2026-12-12, '2026-12-12 18:00'.",
)
until_option: Final = click.option(
    "--until",
    type=When("until"),
    metavar="TIME",
    help="Events that happened at or before this time; a date includes the whole day.",
)
