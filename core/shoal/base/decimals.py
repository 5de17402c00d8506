"""Exact numbers. A number is a float if that preserves its digits, and otherwise an int or a Decimal."""

from __future__ import annotations

import re
from decimal import MAX_EMAX, MIN_EMIN, Context, Decimal, Inexact, InvalidOperation
from math import isfinite
from typing import Any, Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.types import JSON, decode_payload

SUM_DIGITS: Final = 700
"""Enough for the sum of any two floats. Without a limit, 1 + 1e-999999999 would need a billion digits."""

_SUMS: Final = Context(SUM_DIGITS, Emin=MIN_EMIN, Emax=MAX_EMAX, traps=[Inexact, InvalidOperation])
_perhaps_rounded = re.compile(rb"[0-9][0-9.]{15}|[eE]-").search
"""Finds what may be a number that a double cannot hold exactly: it has more than 15 digits, or is tiny."""


def exact_value(raw: bytes, content_type: str | None) -> Any:
    """Decode like `shoal.types.decode_payload`, but return numbers that a double would round as Decimal."""
    if content_type in {None, JSON} and _perhaps_rounded(raw):
        return _decode_exactly(raw)
    return decode_payload(raw, content_type)


def read_number(text: str) -> float | Decimal:
    """A number from JSON as a double if that is exact, otherwise as a Decimal with all its digits."""
    try:
        return as_double(Decimal(text))
    except InvalidOperation:  # the exponent has more digits than a Decimal holds
        return float(text)


def as_double(written: Decimal) -> float | Decimal:
    """The double if it is exact, otherwise the number itself."""
    number = float(written)
    return number if Decimal(repr(number)) == written else written


_decode_exactly = msgspec.json.Decoder(float_hook=read_number).decode


def add_exactly(left: float | Decimal, right: float | Decimal, field: str) -> int | float | Decimal:
    """Add two values of `field` as they are written, so that 0.1 and 0.2 give 0.3. Raises InvalidRequest."""
    if isinstance(left, int) and isinstance(right, int):
        return left + right
    try:
        total = _SUMS.add(_written(left), _written(right))
        # Beyond the range of floats, readers of JSON accept only integers.
        return as_double(total) if isfinite(total) else int(_SUMS.to_integral_exact(total))
    except Inexact:
        raise InvalidRequest(
            f"the exact sum of the field {field!r:.80} is too large or has more than {SUM_DIGITS} digits: "
            "fold fewer events, with at=, or accept a rounded sum, with exact=false",
            pointer="at",
        ) from None


def _written(number: float | Decimal) -> Decimal:
    return Decimal(float.__repr__(number) if isinstance(number, float) else number)
