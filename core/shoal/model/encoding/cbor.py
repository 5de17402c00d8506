"""A strict CBOR reader, which accepts only byte strings and the values that JSON can represent.

It refuses infinities, NaN, non-text or repeated keys, indefinite lengths, trailing bytes, and all tags except those of
large integers and decimals. Integers and lengths need not be in their shortest form.

cbor2 is not used, because it cannot limit the number of maps and arrays: a few megabytes of empty arrays would exhaust
a board's memory. It also interprets tags such as dates and shared references by default.
"""

from __future__ import annotations

from collections.abc import Container
from decimal import Decimal
from math import inf, isfinite
from struct import unpack_from
from typing import Any, Final

from shoal.errors import InvalidRequest
from shoal.types import Limits

MAX_CONTAINERS: Final = 1_000_000
"""The maximum number of maps and arrays in a document.

This bounds memory. A decoded empty container takes 25 times as much space as its JSON, and 64 times as much as its
CBOR.
"""

MAX_DIGITS: Final = 4300
"""The maximum length of an integer in characters, including its sign. The JSON reader has the same limit."""
LEAST_INTEGER: Final = 1 - 10 ** (MAX_DIGITS - 1)
GREATEST_INTEGER: Final = 10**MAX_DIGITS - 1

# These are CBOR's major types. Types 0 and 1 are the unsigned and the negative integers.
_BYTES, _TEXT, _ARRAY, _MAP, _TAG, _OTHER = 2, 3, 4, 5, 6, 7
_INDEFINITE = 31
# These are the tags of large integers and of decimals.
_POSITIVE, _NEGATIVE, _DECIMAL = 2, 3, 4
_PAIR = 0x82
"""The first byte of an array with two items."""
_GREATEST_EXPONENT = 1_000_000_000
_SMALL = bytes(range(24))
_MANY, _MOST = 16, 64 * 1024
"""A bulk read starts after `_MANY` consecutive small integers, and reads at most `_MOST` bytes at a time."""
_LITERALS = {20: False, 21: True, 22: None}
_FLOATS = {25: (">e", 2), 26: (">f", 4), 27: (">d", 8)}


class _Refused(ValueError):
    """The bytes are not accepted by `decode_cbor`. The message gives the reason."""


def decode_cbor(
    raw: bytes, limits: Limits, pointer: str = "", *, most_values: float = inf, exempt: Container[str] = ()
) -> Any:
    """The value of one complete CBOR item. Raises InvalidRequest for any other input.

    Its maps and arrays may have `most_values` members in all, apart from those under the `exempt` keys.
    """
    reader = _Reader(raw, most_values, exempt)
    try:
        value = reader.item(limits.depth)
        if reader.at == len(raw):
            return value
        reason = "there are extra bytes after the item"
    except _Refused as error:
        reason = str(error)
    except IndexError:
        reason = "the data ends too early"
    except RecursionError:
        reason = "nested too deeply"
    raise InvalidRequest(f"not acceptable as CBOR: {reason} (byte {reader.at})", pointer=pointer)


class _Reader:
    """Decodes CBOR items in sequence. `at` is the index of the next byte to read."""

    __slots__ = ("at", "containers", "exempt", "raw", "values_left")

    def __init__(self, raw: bytes, values_left: float, exempt: Container[str]) -> None:
        self.exempt = exempt
        self.values_left = values_left
        self.raw = raw
        self.at = 0
        self.containers = 0

    def item(self, depth: int) -> Any:
        """Read the next item, allowing at most `depth` levels of nested containers."""
        initial = self.raw[self.at]
        self.at += 1
        # The top three bits are the major type. The other five hold an argument below 24, or say with 24 to 27 that it
        # follows in 1, 2, 4 or 8 bytes. The argument is a value, a length or a tag.
        major = initial >> 5
        info = initial & 31
        if major == _OTHER:
            return self._other(info)
        argument = info if info < 24 else self._argument(info)
        if major < _BYTES:
            return -1 - argument if major else argument
        if major == _TEXT:
            return self._text(argument)
        if major == _BYTES:
            return self._bytes(argument)
        if major == _TAG:
            return self._tagged(argument)
        return self._container(major, argument, depth)

    def _argument(self, info: int) -> int:
        if info > 27:
            raise _Refused("an indefinite length" if info == _INDEFINITE else "a reserved length")
        return int.from_bytes(self._bytes(1 << (info - 24)), "big")

    def _bytes(self, size: int) -> bytes:
        begin = self.at
        end = begin + size
        if end > len(self.raw):
            raise _Refused(f"{size} bytes are announced, but only {len(self.raw) - begin} are left")
        self.at = end
        return self.raw[begin:end]

    def _text(self, size: int) -> str:
        raw = self._bytes(size)
        try:
            return raw.decode()
        except UnicodeDecodeError:
            raise _Refused("a text string is not valid UTF-8") from None

    def _tagged(self, tag: int) -> int | Decimal:
        """Read a tagged large integer or decimal (RFC 8949, 3.4.3 and 3.4.4), in the form that the store writes."""
        if tag == _DECIMAL:
            return self._decimal()
        if tag not in (_POSITIVE, _NEGATIVE):
            raise _Refused(f"tag {tag} is not supported: only large integers and decimals may be tagged")
        if self.raw[self.at] >> 5 != _BYTES:
            raise _Refused("a large integer must be a byte string")
        number = int.from_bytes(self.item(0), "big")
        if tag == _NEGATIVE:
            number = -1 - number
        if not LEAST_INTEGER <= number <= GREATEST_INTEGER:
            raise _Refused(f"an integer has more than {MAX_DIGITS} digits")
        return number

    def _decimal(self) -> Decimal:
        if self.raw[self.at] != _PAIR:
            raise _Refused("a decimal must be a pair of integers")
        self.at += 1
        exponent = self.item(0)
        digits = self.item(0)
        if type(exponent) is not int or type(digits) is not int:
            raise _Refused("a decimal must be a pair of integers")
        if abs(exponent) > _GREATEST_EXPONENT:
            raise _Refused("a decimal's exponent is out of range")
        number = Decimal(f"{digits}E{exponent}")
        if not isfinite(float(number)):
            raise _Refused("a decimal is out of range")
        return number

    def _container(self, major: int, size: int, depth: int) -> Any:
        left = len(self.raw) - self.at
        if size > left:
            raise _Refused(f"{size} items are announced, but only {left} bytes are left")
        if depth <= 0:
            raise _Refused("nested too deeply")
        self.containers += 1
        if self.containers > MAX_CONTAINERS:
            raise _Refused(f"more than {MAX_CONTAINERS:,} maps and arrays")
        self.values_left -= size
        if self.values_left < 0:
            raise _Refused("a map or an array is over its limit")
        return self._array(size, depth - 1) if major == _ARRAY else self._map(size, depth - 1)

    def _array(self, size: int, depth: int) -> list[Any]:
        raw = self.raw
        item = self.item
        items: list[Any] = []
        small = 0
        while len(items) < size:
            initial = raw[self.at]
            # A byte below 24 is a whole item: the integer with that value.
            if initial >= 24:
                small = 0
                items.append(item(depth))
                continue
            self.at += 1
            items.append(initial)
            small += 1
            # Arrays of measurements often hold only small integers. After `_MANY` in a row, copy the rest of that run
            # in bulk.
            if small == _MANY:
                small = 0
                self._run(items, size)
        return items

    def _run(self, items: list[Any], size: int) -> None:
        """Copy a run of one-byte integers into `items` in bulk. The input is scanned in chunks that double in size."""
        ahead = _MANY
        while True:
            part = self.raw[self.at : self.at + min(size - len(items), ahead)]
            run = len(part) - len(part.lstrip(_SMALL))
            items += part[:run]
            self.at += run
            if run < ahead:
                return
            ahead = min(2 * ahead, _MOST)

    def _map(self, size: int, depth: int) -> dict[str, Any]:
        members: dict[str, Any] = {}
        for _ in range(size):
            if self.raw[self.at] >> 5 != _TEXT:
                raise _Refused("a map key is not text")
            key = self.item(0)
            if key in members:
                raise _Refused(f"the key {key[:80]!r} occurs twice")
            members[key] = self._uncounted(depth) if key in self.exempt else self.item(depth)
        return members

    def _uncounted(self, depth: int) -> Any:
        left = self.values_left
        self.values_left = inf
        value = self.item(depth)
        self.values_left = left
        return value

    def _other(self, info: int) -> float | bool | None:
        if info in _LITERALS:
            return _LITERALS[info]
        if info not in _FLOATS:
            raise _Refused("the only simple values allowed are true, false and null")
        layout, size = _FLOATS[info]
        number: float = unpack_from(layout, self._bytes(size))[0]
        if not isfinite(number):
            raise _Refused("a number is not finite")
        return number
