"""Decodes and adds numbers without rounding, using int or Decimal where a float would lose digits."""

from __future__ import annotations

from contextlib import suppress
from decimal import MAX_EMAX, MIN_EMIN, Context, Decimal, Inexact, InvalidOperation
from math import isfinite
from typing import Any, Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.types import JSON, decode_payload

SUM_DIGITS: Final = 700
"""The most digits that an exact sum may have. This is enough for the sum of any two floats.

Without a limit, 1 + 1e-999999999 would need a billion digits.
"""

_SUMS: Final = Context(SUM_DIGITS, Emin=MIN_EMIN, Emax=MAX_EMAX, traps=[Inexact, InvalidOperation])
_SPACES: Final = b" \t\r\n"
_NUMBER_SHAPES: Final = bytes.maketrans(b"123456789.E", b"0000000000e")
"""Turns every digit and the decimal point into 0, so that `12.5E-3` becomes `0000e-0`."""


def _may_be_rounded(raw: bytes) -> bool:
    """Whether `raw` may contain a number that loses precision as a float (over 15 digits, or a negative exponent)."""
    shapes = bytes(raw).translate(_NUMBER_SHAPES)  # many times faster than a regular expression
    return b"0000000000000000" in shapes or b"0e-" in shapes


def exact_value(raw: bytes, content_type: str | None) -> Any:
    """Decode like `shoal.types.decode_payload`, but return numbers that a double would round as Decimal."""
    if content_type not in {None, JSON} or not _may_be_rounded(raw):
        return decode_payload(raw, content_type)
    # Fast path: decode the numbers as doubles. If re-encoding gives the original text, no digit was lost.
    with suppress(msgspec.ValidationError):  # raised if a number is too large for a double
        value = decode_payload(raw, content_type)
        if msgspec.json.encode(value).translate(None, _SPACES) == bytes(raw).translate(None, _SPACES):
            return value
    return _decode_exactly(raw)


def read_number(text: str) -> float | Decimal:
    """Parse a JSON number as a float if that loses no digits, and otherwise as a Decimal."""
    number = float(text)
    if (len(text) <= 15 and "e" not in text and "E" not in text) or repr(number) == text:
        return number
    try:
        return as_double(Decimal(text))
    except InvalidOperation:  # the exponent has more digits than a Decimal holds
        return number


def as_double(written: Decimal) -> float | Decimal:
    """Convert a Decimal to a float if that loses no digits. Otherwise return the Decimal."""
    number = float(written)
    return number if Decimal(repr(number)) == written else written


_decode_exactly = msgspec.json.Decoder(float_hook=read_number).decode


def add_exactly(left: float | Decimal, right: float | Decimal, field: str) -> int | float | Decimal:
    """Add two numbers in decimal arithmetic, so that 0.1 + 0.2 is 0.3. Raises InvalidRequest naming `field`."""
    if isinstance(left, int) and isinstance(right, int):
        return left + right
    if type(left) is float and type(right) is float and abs(left) + abs(right) < 1e9:
        # Fast path for numbers below 1e9 with up to six decimal places. They have at most 15 digits, which a double
        # preserves.
        a = round(left * 1e6)
        b = round(right * 1e6)
        # If the sum is zero, use the slow path below, because integer addition would lose the sign of -0.0.
        if a + b and a / 1e6 == left and b / 1e6 == right:
            return (a + b) / 1e6
    try:
        total = _SUMS.add(_written(left), _written(right))
        number = float(total)
        if isfinite(number):
            return number if Decimal(repr(number)) == total else total
        # The sum is too large for a float. JSON parsers accept such a number only as an integer.
        return int(_SUMS.to_integral_exact(total))
    except Inexact:
        raise InvalidRequest(
            f"the exact sum of the field {field!r:.80} is too large or has more than {SUM_DIGITS} digits: "
            "pass at= to fold fewer events, or exact=false to accept a rounded sum",
            pointer="at",
        ) from None


def _written(number: float | Decimal) -> Decimal:
    """Return the Decimal with the digits that `number` prints as: 0.1, and not 0.1000000000000000055."""
    return Decimal(float.__repr__(number) if isinstance(number, float) else number)
