"""SHA-512 (FIPS 180-4), which Ed25519 needs and MicroPython's hashlib lacks."""

import asyncio
import struct

_MASK = (1 << 64) - 1


def _root_fraction(prime: int, degree: int) -> int:
    """The first 64 bits after the point of a root that is less than 8, by Newton's method."""
    root = 8 << 64
    while True:
        closer = ((degree - 1) * root + (prime << 64 * degree) // root ** (degree - 1)) // degree
        if closer >= root:
            return root & _MASK
        root = closer


def _rotations(word: int, *distances: int) -> int:
    """The XOR of rotations to the right. The caller drops the bits above the 64th."""
    twice = word << 64 | word
    result = 0
    for distance in distances:
        result ^= twice >> distance
    return result


async def digest(message: bytes) -> bytes:
    """The hash of `message`. Other tasks run meanwhile, because a board may need seconds."""
    # The constants are computed because a table would be nearly as large as the rest of this module.
    primes = [n for n in range(2, 410) if all(n % divisor for divisor in range(2, min(n, 21)))]
    state = [_root_fraction(prime, 2) for prime in primes[:8]]
    constants = b""
    for prime in primes:
        constants += struct.pack(">Q", _root_fraction(prime, 3))
        await asyncio.sleep(0)
    message += b"\x80" + bytes((111 - len(message)) % 128 + 8) + struct.pack(">Q", 8 * len(message))
    for offset in range(0, len(message), 128):
        words = list(struct.unpack_from(">16Q", message, offset))
        a, b, c, d, e, f, g, h = state
        for index in range(80):
            constant = struct.unpack_from(">Q", constants, 8 * index)[0]
            first = h + _rotations(e, 14, 18, 41) + (g ^ e & (f ^ g)) + constant + words[0]
            second = _rotations(a, 28, 34, 39) + (a & b | c & (a | b))
            a, b, c, d, e, f, g, h = (first + second) & _MASK, a, b, c, (d + first) & _MASK, e, f, g
            older = _rotations(words[1], 1, 8) ^ words[1] >> 7
            newer = _rotations(words[14], 19, 61) ^ words[14] >> 6
            words.append((newer + words[9] + older + words.pop(0)) & _MASK)
        for index, word in enumerate((a, b, c, d, e, f, g, h)):
            state[index] = (state[index] + word) & _MASK
        await asyncio.sleep(0)
    return struct.pack(">8Q", *state)
