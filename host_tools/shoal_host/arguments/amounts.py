"""Parses the durations and sizes that users type."""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final, NamedTuple

import click

from shoal.types import MAX_VERSION

DURATIONS_MS: Final = {
    "s": 1_000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 7 * 86_400_000,
    "y": 365 * 86_400_000,
}
SIZES_BYTES: Final = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12}


_DURATION_PART: Final = re.compile(
    r"([0-9]{1,20}(?:\.[0-9]+)?) ?(sec(?:onds?)?|min(?:utes?)?|hours?|days?|weeks?|years?|[smhdwy]) ?"
)
_DURATION: Final = re.compile(f"(?:{_DURATION_PART.pattern})+")


def duration_us(text: str) -> int | None:
    """Parse a duration such as `1y`, `1.5h`, `90 min` or `1h30m` into microseconds. Return None if it is invalid."""
    if not _DURATION.fullmatch(text) or re.search(r"y(ears?)? ?[0-9.]+ ?m(?!in)", text):
        return None  # `1y6m` is rejected too: the user probably means six months, but `m` is minutes
    parts = _DURATION_PART.findall(text)
    return round(sum(Decimal(number) * DURATIONS_MS[unit[0]] * 1000 for number, unit in parts))


class Amount(click.ParamType[int]):
    """A Click type for a number with a unit, such as 90d or 2G."""

    def __init__(self, name: str, units: Mapping[str, int], example: str) -> None:
        self.name = name
        self._units = units
        self._example = example

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        amount = self._read(str(value).removesuffix("B"))
        if amount is None:
            units = ", ".join(filter(None, self._units))
            self.fail(
                f"{value!r} is not a valid {self.name}: write a number and one of {units}, such as {self._example}",
                param,
                ctx,
            )
        if not 1 <= amount <= MAX_VERSION:
            self.fail(f"{value!r} is too small or too large", param, ctx)
        return amount

    def _read(self, text: str) -> int | None:
        if self._units is DURATIONS_MS:
            microseconds = duration_us(text)
            return None if microseconds is None else round(Decimal(microseconds) / 1000)
        found = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?)([a-zA-Z]?)", text)
        return round(Decimal(found[1]) * self._units[found[2]]) if found and found[2] in self._units else None


class Age(NamedTuple):
    """A parsed age or time. `warning` is set if the user typed minutes, as in `6m`, but may have meant months."""

    value: int
    warning: str | None


class WarnOfMinutes(click.ParamType[Age]):
    """Wraps the Click type `inner`, and warns that an age such as `6m` means minutes, not months.

    It is meant for options that remove events, where this mistake would lose data.
    """

    def __init__(self, inner: click.ParamType[int]) -> None:
        self.name = inner.name
        self._inner = inner

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Age:
        number = self._inner.convert(value, param, ctx)
        found = re.fullmatch(r"([0-9.]+) ?mB?(?: ago)?", " ".join(str(value).split()), re.IGNORECASE)
        if found is None:
            return Age(number, None)
        days = 30 * float(found[1])
        return Age(number, f"{found[0]} means {found[1]} minutes, not months. For months, write {days:g}d")
