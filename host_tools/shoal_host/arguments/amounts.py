"""Durations and sizes as people type them."""

from __future__ import annotations

import re
from collections.abc import Mapping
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


class Amount(click.ParamType[int]):
    """A number with a unit, such as 90d or 2G."""

    def __init__(self, name: str, units: Mapping[str, int], example: str) -> None:
        self.name = name
        self._units = units
        self._example = example

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        found = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?)([a-zA-Z]?)B?", str(value))
        if found is None or found[2] not in self._units:
            units = ", ".join(filter(None, self._units))
            self.fail(
                f"{value!r} is no {self.name}: say a number and one of {units}, such as {self._example}",
                param,
                ctx,
            )
        amount = round(float(found[1]) * self._units[found[2]])
        if not 1 <= amount <= MAX_VERSION:
            self.fail(f"{value!r} is too small or too large", param, ctx)
        return amount


class Age(NamedTuple):
    """An age or a time as a number, and a warning if it was typed in minutes that could be meant as months."""

    value: int
    warning: str | None


class MinutesNoticed(click.ParamType[Age]):
    """The type of an option that decides which events are removed, where `6m` for six months would be fatal."""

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
