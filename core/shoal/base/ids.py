"""Event ids, which are generated as UUIDv7. Any UUID in canonical form is stored as 16 bytes.

Generated ids increase, so new ids share the last pages of the index on event ids. Random ids would be spread over the
whole index, and each commit would write many more pages to the disk.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from struct import Struct
from uuid import UUID

from shoal.base.processes import own

# An id has two halves of 64 bits. The head holds the milliseconds, the UUID version and the counter. The tail holds the
# UUID variant and the random bits.
_HEAD_AND_TAIL = Struct(">QQ").pack
_WORDS = Struct("512Q")
_TAIL_BITS = (1 << 62) - 1
_VARIANT = 1 << 63
_VERSION = 7 << 12
_COUNTER_BITS = 12
_COUNTER = (1 << _COUNTER_BITS) - 1
_MS = (1 << 48) - 1


class EventIds:
    """Generates UUIDv7 ids (RFC 9562, 5.7): 48 bits of milliseconds, a 12-bit counter, 62 random bits.

    The ids always increase, even if the counter overflows or the clock is set back. Not thread-safe.
    """

    __slots__ = ("__weakref__", "_entropy", "_next_tick", "_now_ms", "_tails")

    def __init__(self, entropy: Callable[[int], bytes] = os.urandom, *, now_ms: Callable[[], int]) -> None:
        self._entropy = entropy
        self._now_ms = now_ms
        self._next_tick = 0
        self._tails: list[int] = []
        own(self)

    def inherited(self) -> None:
        """Discard the buffered random bits after a fork, because parent and child would generate the same ids."""
        self._tails.clear()

    def take(self, count: int) -> list[bytes]:
        """The next `count` ids, ascending, 16 bytes each."""
        # A tick is the milliseconds and the counter as one number, so a full counter carries into the milliseconds.
        tick = (self._now_ms() & _MS) << _COUNTER_BITS
        tick = tick if tick > self._next_tick else self._next_tick  # noqa: FURB136 - `max` is slow
        self._next_tick = tick + count
        tails = self._tails
        while len(tails) < count:
            tails += [tail & _TAIL_BITS | _VARIANT for tail in _WORDS.unpack(self._entropy(_WORDS.size))]
        head = tick >> _COUNTER_BITS << 16 | _VERSION | tick & _COUNTER
        if count == 1:  # fast path for the common case
            return [_HEAD_AND_TAIL(head, tails.pop())]
        # The upper 8 bytes of an id end in a 12-bit counter. Generate in one step all the ids that fit before the
        # counter overflows.
        now = min(count, _COUNTER + 1 - (tick & _COUNTER))
        self._next_tick = tick + now
        ids = [*map(_HEAD_AND_TAIL, range(head, head + now), reversed(tails))]
        del tails[len(tails) - now :]
        return ids if now == count else ids + self.take(count - now)


def pack(text: str) -> bytes | str:
    """Convert an event id to its stored form: 16 bytes for a canonical lower-case UUID, or else the text itself."""
    # A regular expression takes twice as long, and this runs for each causation id and correlation id.
    if len(text) != 36 or text[8:24:5] != "----":
        return text
    digits = text.replace("-", "")
    try:
        packed = bytes.fromhex(digits)
    except ValueError:
        return text
    return packed if len(digits) == 32 and packed.hex() == digits else text


def unpack(stored: bytes | str) -> str:
    """Convert a stored event id back to text. This is the inverse of `pack`."""
    if isinstance(stored, str):
        return stored
    groups = stored.hex("-", 2)
    return f"{groups[:4]}{groups[5:29]}{groups[30:34]}{groups[35:]}"


def is_uuid(value: object) -> bool:
    """Whether `value` is a UUID object. The model cannot import `uuid`, which also reads clocks and random numbers."""
    return isinstance(value, UUID)
