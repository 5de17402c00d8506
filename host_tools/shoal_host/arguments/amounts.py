"""The Click types for durations and sizes."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

import click

from shoal.base.amounts import UNITS_US, format_duration, parse_duration, parse_size
from shoal.types import MAX_VERSION


class Duration(click.ParamType[int]):
    """A duration in whole milliseconds. It needs a unit, unless `bare` gives one. If `low_ms` is 0, `off` is 0."""

    def __init__(
        self, name: str = "duration", low_ms: int = 1, high_ms: int = MAX_VERSION, *, bare: str | None = None
    ) -> None:
        self.name = name
        self._low_ms = low_ms
        self._high_ms = high_ms
        self._bare = bare

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if value == "off" and self._low_ms == 0:
            return 0
        try:
            length_ms = (parse_duration(str(value), bare=self._bare) + 500) // 1000
        except ValueError as error:
            self.fail(f"{value!r:.60} is not a valid {self.name}: {error}", param, ctx)
        if length_ms < self._low_ms:
            self.fail(f"{value!r} is too short: give at least {format_duration(self._low_ms)}", param, ctx)
        if length_ms > self._high_ms:
            self.fail(f"{value!r} is too long: give at most {format_duration(self._high_ms)}", param, ctx)
        return length_ms


class DurationIn(click.FloatRange):
    """A duration from `low` to `high`. These, the result and a number without a unit are all in `unit`."""

    def __init__(self, unit: str, low: float, high: float | None = None, *, min_open: bool = False) -> None:
        super().__init__(low, high, min_open=min_open)
        self._unit = unit

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            length_us = parse_duration(str(value), bare=self._unit)
        except ValueError as error:
            self.fail(f"{value!r:.60} is not a valid duration: {error}", param, ctx)
        try:
            return super().convert(length_us / UNITS_US[self._unit], param, ctx)
        except click.BadParameter:
            # Click's message would show the converted number without its unit.
            low = (
                f"{'more than' if self.min_open else 'at least'} {format_duration(self.min or 0, self._unit)}"
            )
            high = "" if self.max is None else f", and at most {format_duration(self.max, self._unit)}"
            self.fail(f"{value!r:.60} is out of range: give {low}{high}", param, ctx)


class Size(click.ParamType[int]):
    """A size of at least one byte."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            size = parse_size(str(value))
        except ValueError as error:
            self.fail(f"{value!r:.60} is not a valid size: {error}", param, ctx)
        if not 1 <= size <= MAX_VERSION:
            self.fail(f"{value!r} is too small or too large", param, ctx)
        return size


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
        found = re.fullmatch(r"([0-9.]+) ?m(?: ago)?", " ".join(str(value).split()), re.IGNORECASE)
        if found is None:
            return Age(number, None)
        days = 30 * float(found[1])
        return Age(number, f"{found[0]} means {found[1]} minutes, not months. For months, write {days:g}d")
