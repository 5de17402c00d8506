"""Durations and sizes as people type them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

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
