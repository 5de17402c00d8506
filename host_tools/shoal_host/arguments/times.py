"""Parses times that users type, such as `yesterday`, `2h` or `2026-12-12 18:00`. Times without a zone are local."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Any, Final, Literal

import click

from shoal.base.amounts import parse_duration
from shoal.errors import InvalidRequest
from shoal.model.time.timestamps import occurred, parse_timestamp, read_time_text
from shoal.types import Moment
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note

Edge = Literal["since", "until", "at"]
"""Whether a time starts a range (`since`), ends a range (`until`), or says when an event happened (`at`)."""

_LOCAL: Final = re.compile(
    r"(?P<day>today|yesterday|[0-9]{4}-[0-9]{2}-[0-9]{2})?"
    r"(?:(?:^|[ t])(?P<time>[0-9]{2}:[0-9]{2}(:[0-9]{2}(\.[0-9]+)?)?))?",
    re.ASCII,
)
_NUMBER: Final = re.compile(r"0|-?[1-9][0-9]{8,18}", re.ASCII)
"""Matches a timestamp in microseconds: 0, or at least nine digits. Fewer digits suggest a year or a date."""
_EXAMPLES: Final = (
    "write yesterday, 'yesterday 18:00', 18:00, 2h, '90m ago', 2026-12-12, '2026-12-12 18:00' (in this machine's time "
    "zone) or 2026-12-12T18:00:00+01:00"
)


class _AmbiguousTime(ValueError):
    """Raised for a local time that is repeated or skipped when the clocks change, as for daylight saving time."""


def read_time(text: str, edge: Edge, now: datetime, zone: tzinfo | None = None) -> int:
    """Parse `text` into microseconds since 1970. `zone` defaults to this machine's time zone. Raises ValueError."""
    typed = " ".join(text.lower().split())
    if _NUMBER.fullmatch(typed):
        try:
            return occurred(typed, "the time")
        except InvalidRequest as error:
            raise ValueError(error.detail) from error
    try:
        if typed == "now":
            return parse_timestamp(now, edge)
        if (when := read_time_text(typed)) is not None:
            if when.tzinfo is not None:
                return parse_timestamp(when, edge)
            return _of_local(when.date(), when.time(), edge, zone)
        if typed and (local := _LOCAL.fullmatch(typed)):
            clock = time.fromisoformat(local["time"]) if local["time"] else None
            return _of_local(_day(local["day"], now.astimezone(zone).date()), clock, edge, zone)
        ago_us = parse_duration(typed.removesuffix(" ago"))
        return parse_timestamp(now.astimezone(UTC) - timedelta(microseconds=ago_us), edge)
    except _AmbiguousTime:
        raise
    except OSError as error:  # Windows knows no local times before 1970
        raise ValueError(f"{one_line(repr(text))} needs a zone here, as in 1969-12-31T18:00:00Z") from error
    except (ValueError, OverflowError, InvalidRequest):
        raise ValueError(f"{one_line(repr(text))} is not a time: {_EXAMPLES}") from None


def _day(text: str | None, today: date) -> date:
    if text == "yesterday":
        return today - timedelta(days=1)
    return today if text is None or text == "today" else date.fromisoformat(text)


def _of_local(on: date, clock: time | None, edge: Edge, zone: tzinfo | None) -> int:
    """Convert a local date or time to microseconds since 1970.

    A date without a time is ambiguous, and so is a time during a daylight saving change. The `edge` "until" takes the
    latest meaning, and "since" takes the earliest. The `edge` "at" raises `_AmbiguousTime` for an ambiguous time of
    day.
    """
    at = (time.max if edge == "until" else time.min) if clock is None else clock
    both = [_to_utc(datetime.combine(on, at.replace(fold=fold)), zone) for fold in (0, 1)]
    if edge == "at" and clock is not None and both[0] != both[1]:
        raise _AmbiguousTime(
            f"{on} {str(clock).removesuffix(':00')} came twice or never, because the clocks changed: "
            "write it with its UTC offset, as in "
            f"{min(both).astimezone(zone).isoformat()}"
        )
    return parse_timestamp(max(both) if edge == "until" else min(both), edge)


def _to_utc(local: datetime, zone: tzinfo | None) -> datetime:
    """Convert a local time to UTC.

    If daylight saving makes the local time occur twice, `local.fold` selects which occurrence is meant.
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
            # Treat a plain number as a timestamp in microseconds. The node checks whether the value is plausible.
            return int(value)
        try:
            return read_time(value, self._edge, datetime.now(UTC))
        except ValueError as error:
            return self.fail(str(error), param, ctx)


def warn_if_reversed(since: Moment | None, until: int | None) -> None:
    """Warn if the time range ends before it begins."""
    if isinstance(since, int) and until is not None and since > until:
        note("shoal: --since is later than --until, so no event can match: give the earlier time to --since")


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
backup_until_option: Final = click.option(
    "--until",
    type=When("until"),
    metavar="TIME",
    help="Take a directory's last backup up to this time: 2h (ago), '2026-12-12 18:00'.",
)
