"""XXH32 and XXH64 in pure Python. They follow github.com/Cyan4973/xxHash, doc/xxhash_spec.md."""

from __future__ import annotations

from struct import iter_unpack

_U32 = (1 << 32) - 1
_U64 = (1 << 64) - 1
# The specification calls `_P1` to `_P5` PRIME32_1 to PRIME32_5, and `_Q1` to `_Q5` PRIME64_1 to PRIME64_5.
_P1 = 0x9E3779B1
_P2 = 0x85EBCA77
_P3 = 0xC2B2AE3D
_P4 = 0x27D4EB2F
_P5 = 0x165667B1
_Q1 = 0x9E3779B185EBCA87
_Q2 = 0xC2B2AE3D27D4EB4F
_Q3 = 0x165667B19E3779F9
_Q4 = 0x85EBCA77C2B2AE63
_Q5 = 0x27D4EB2F165667C5


class Xxh32:
    """An incremental XXH32 hash with seed 0, which LZ4 frames use as their checksum."""

    def __init__(self, data: bytes = b"") -> None:
        self._lanes = [(_P1 + _P2) & _U32, _P2, 0, -_P1 & _U32]
        self._size = 0
        self._rest = b""
        """The end of the input that does not fill a stripe of 16 bytes yet."""
        self.update(data)

    def update(self, data: bytes) -> None:
        """Add `data` to the hashed input."""
        self._size += len(data)
        data = self._rest + data
        whole = len(data) & ~15
        self._rest = data[whole:]
        words = [word for (word,) in iter_unpack("<I", data[:whole])]
        for index, start in enumerate(self._lanes):
            lane = start
            for word in words[index::4]:
                lane = (lane + word * _P2) & _U32
                # This rotates left by 13 bits. The next mask removes the bits beyond 32.
                lane = (lane << 13 | lane >> 19) * _P1
            self._lanes[index] = lane & _U32

    def value(self) -> int:
        """The hash of the input so far."""
        value = self._size + (sum(map(_rotate32, self._lanes, (1, 7, 12, 18))) if self._size >= 16 else _P5)
        whole = len(self._rest) & ~3
        for (word,) in iter_unpack("<I", self._rest[:whole]):
            value = _rotate32(value + word * _P3, 17) * _P4
        for byte in self._rest[whole:]:
            value = _rotate32(value + byte * _P5, 11) * _P1
        value &= _U32
        value = (value ^ value >> 15) * _P2 & _U32
        value = (value ^ value >> 13) * _P3 & _U32
        return value ^ value >> 16


def xxh64(data: bytes, seed: int) -> int:
    """XXH64 of `data`, as an unsigned 64-bit number."""
    size = len(data)
    value = seed + _Q5
    if size >= 32:
        lanes = [seed + _Q1 + _Q2, seed + _Q2, seed, seed - _Q1]
        for stripe in iter_unpack("<4Q", data[: size & ~31]):
            lanes = list(map(_round, lanes, stripe))
        value = sum(map(_rotate64, lanes, (1, 7, 12, 18)))
        for lane in lanes:
            value = (value ^ _round(0, lane)) * _Q1 + _Q4
    value += size
    # `size & ~31` rounds down to a multiple of 32. The rest is read in words of 8 bytes, then of 4, then singly.
    for (word,) in iter_unpack("<Q", data[size & ~31 : size & ~7]):
        value = _rotate64(value ^ _round(0, word), 27) * _Q1 + _Q4
    for (word,) in iter_unpack("<I", data[size & ~7 : size & ~3]):
        value = _rotate64(value ^ word * _Q1, 23) * _Q2 + _Q3
    for byte in data[size & ~3 :]:
        value = _rotate64(value ^ byte * _Q5, 11) * _Q1
    value &= _U64
    value = (value ^ value >> 33) * _Q2 & _U64
    value = (value ^ value >> 29) * _Q3 & _U64
    return value ^ value >> 32


def _round(lane: int, word: int) -> int:
    return _rotate64(lane + word * _Q2, 31) * _Q1 & _U64


def _rotate32(value: int, bits: int) -> int:
    value &= _U32
    return (value << bits | value >> 32 - bits) & _U32


def _rotate64(value: int, bits: int) -> int:
    value &= _U64
    return (value << bits | value >> 64 - bits) & _U64
