"""Verifies Ed25519 signatures (RFC 8032). All inputs are public, so the code need not be constant-time.

A point is (X, Y, Z, T) in the RFC's extended coordinates.
"""

import asyncio
import struct

_MASK = (1 << 64) - 1
_PRIME = (1 << 255) - 19
_ORDER = (1 << 252) + 27742317777372353535851937790883648493


def _divide(left: int, right: int) -> int:
    return left * pow(right, _PRIME - 2, _PRIME) % _PRIME


_D = _divide(-121665, 121666)


def _number(value: bytes) -> int:
    return int.from_bytes(value, "little")


def _add(left: tuple[int, ...], right: tuple[int, ...]) -> tuple[int, ...]:
    x1, y1, z1, t1 = left
    x2, y2, z2, t2 = right
    zz, tt = z1 * z2 % _PRIME, t1 * t2 * _D % _PRIME
    e, h = (x1 * y2 + y1 * x2) % _PRIME, (y1 * y2 + x1 * x2) % _PRIME
    f, g = zz - tt, zz + tt
    return e * f % _PRIME, g * h % _PRIME, f * g % _PRIME, e * h % _PRIME


def _decode(value: int) -> tuple[int, ...]:
    """Decode a curve point. Returns () if the encoding is invalid, or if x is 0, which no real key has."""
    odd, y = divmod(value, 1 << 255)
    square = _divide(y * y - 1, _D * y * y + 1)
    x = pow(square, (_PRIME + 3) // 8, _PRIME)
    if x * x % _PRIME != square:
        x = x * pow(2, _PRIME // 4, _PRIME) % _PRIME
    if y >= _PRIME or not x or x * x % _PRIME != square:
        return ()
    if x & 1 != odd:
        x = -x
    return x, y, 1, x * y


async def verify(key: bytes, signature: bytes, message: bytes) -> bool:
    """Return whether `signature` of `message` is valid for `key`. Takes seconds on a board, so it yields often."""
    negated_key = _decode(_number(key) ^ 1 << 255)
    s = _number(signature[32:])
    if len(key) != 32 or len(signature) != 64 or not negated_key or s >= _ORDER:
        return False
    k = _number(await sha512(message, signature[:32] + key)) % _ORDER
    base = _decode(_divide(4, 5))
    # Compute the curve point s * base - k * key. In a valid signature, the first 32 bytes encode this point.
    point: tuple[int, ...] = (0, 1, 1, 0)
    for bit in range(252, -1, -1):
        point = _add(point, point)
        if s >> bit & 1:
            point = _add(point, base)
        if k >> bit & 1:
            point = _add(point, negated_key)
        await asyncio.sleep(0)
    x, y, z, _ = point
    return _divide(y, z) | (_divide(x, z) & 1) << 255 == _number(signature[:32])


def _root_bits(value: int, degree: int) -> int:
    """Return the first 64 fractional bits of the `degree`-th root of `value`. The root must be less than 8."""
    root = 8 << 64
    while True:
        closer = ((degree - 1) * root + (value << 64 * degree) // root ** (degree - 1)) // degree
        if closer >= root:
            return root & _MASK
        root = closer


def _rotations(value: int, *distances: int) -> int:
    """Rotate `value` right by each of `distances` and XOR the results. The caller must mask to 64 bits."""
    twice = value << 64 | value
    result = 0
    for distance in distances:
        result ^= twice >> distance
    return result


async def sha512(message: bytes, prefix: bytes = b"") -> bytes:
    """Compute SHA-512 (FIPS 180-4) of `prefix + message`, since MicroPython lacks that hash.

    This may take seconds on a board, so it yields often.
    """
    # Compute the SHA-512 constants, because a table of them would take more space than this code.
    state: list[int] = []
    constants = b""
    for number in range(2, 410):
        if all(number % divisor for divisor in range(2, number)):  # the first 80 primes
            if len(state) < 8:
                state.append(_root_bits(number, 2))
            constants += struct.pack(">Q", _root_bits(number, 3))
            await asyncio.sleep(0)
    size = len(prefix) + len(message)
    # Process the message in 128-byte blocks, and pad only the end. A padded copy of the whole message might not fit in
    # the heap.
    pending = prefix
    for offset in range(0, size + 17, 128):
        pending += message[offset : offset + 128]
        if 0 <= len(message) - offset < 128:
            pending += b"\x80" + bytes((111 - size) % 128 + 8) + struct.pack(">Q", 8 * size)
        words, pending = list(struct.unpack_from(">16Q", pending)), pending[128:]
        a, b, c, d, e, f, g, h = state
        for index in range(80):
            constant = struct.unpack_from(">Q", constants, 8 * index)[0]
            first = h + _rotations(e, 14, 18, 41) + (g ^ e & (f ^ g)) + constant + words[0]
            second = _rotations(a, 28, 34, 39) + (a & b | c & (a | b))
            a, b, c, d, e, f, g, h = (first + second) & _MASK, a, b, c, (d + first) & _MASK, e, f, g
            older = _rotations(words[1], 1, 8) ^ words[1] >> 7
            newer = _rotations(words[14], 19, 61) ^ words[14] >> 6
            words.append((newer + words[9] + older + words.pop(0)) & _MASK)
        for word in (a, b, c, d, e, f, g, h):
            state.append((state.pop(0) + word) & _MASK)
        await asyncio.sleep(0)
    return struct.pack(">8Q", *state)
