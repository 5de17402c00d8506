"""Normalises floats from microcontrollers: NaN and infinity become null, and 21.2999992 becomes 21.3."""

from __future__ import annotations

import re
from math import isfinite
from struct import Struct
from typing import Final

# Strings are matched too, in group 1, so that a `nan` inside one is left alone.
_STRING_OR_NOT_FINITE: Final = re.compile(rb'("(?:[^"\\]|\\.)*"?)|-?\b(?:nan|inf)\b', re.DOTALL)
_SINGLE: Final = Struct(">f")
_DOUBLE: Final = Struct(">d")
_CBOR_FLOATS: Final = {0xFA: _SINGLE, 0xFB: _DOUBLE}
_CBOR_NULL: Final = b"\xf6"
_CBOR_STRINGS: Final = (2, 3)


def plain_numbers(data: bytes, *, cbor: bool) -> bytes:
    """Replace MicroPython's `nan` and `inf` with null. Data that is invalid for another reason stays invalid.

    In CBOR, a float of single precision also becomes the shortest decimal that it stands for: 21.3, not 21.2999992.
    """
    return _plain_cbor(data) if cbor else _STRING_OR_NOT_FINITE.sub(lambda found: found[1] or b"null", data)


def _plain_cbor(data: bytes) -> bytes:
    parts = []
    start = 0
    while start < len(data):
        # A CBOR item begins with 3 bits of type and 5 bits of `info`. From 24 to 27, `info` says that a number of 1, 2,
        # 4 or 8 bytes follows. Only strings have further content; a container's members are simply the next items.
        major, info = divmod(data[start], 32)
        end = start + 1 + (1 << (info - 24) if 24 <= info <= 27 else 0)
        if major in _CBOR_STRINGS:
            end += info if info < 24 else int.from_bytes(data[start + 1 : end])
        item = data[start:end]
        parts.append(_plain_float(item) if item[0] in _CBOR_FLOATS and end <= len(data) else item)
        start = end
    return b"".join(parts)


def _plain_float(item: bytes) -> bytes:
    layout = _CBOR_FLOATS[item[0]]
    (value,) = layout.unpack(item[1:])
    if not isfinite(value):
        return _CBOR_NULL
    # Return doubles unchanged. Do the same for single-precision floats of 2**24 or more: they are whole numbers, and
    # rounding them to fewer digits could overflow.
    if layout is _DOUBLE or abs(value) >= 2**24:
        return item
    decimals = (float(f"{value:.{digits}g}") for digits in range(1, 10))
    shortest = next(each for each in decimals if _SINGLE.pack(each) == item[1:])
    return item if shortest == value else b"\xfb" + _DOUBLE.pack(shortest)
