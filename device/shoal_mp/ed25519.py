"""Verifies Ed25519 signatures (RFC 8032). All inputs are public, so the time it takes may depend on them.

A point is (X, Y, Z, T) in the RFC's extended coordinates.
"""

import asyncio

from . import sha512

_PRIME = (1 << 255) - 19
_ORDER = (1 << 252) + 27742317777372353535851937790883648493


def _divide(numerator: int, denominator: int) -> int:
    return numerator * pow(denominator, _PRIME - 2, _PRIME) % _PRIME


_D = _divide(-121665, 121666)


def _number(data: bytes) -> int:
    return int.from_bytes(data, "little")


def _add(left: tuple[int, ...], right: tuple[int, ...]) -> tuple[int, ...]:
    x1, y1, z1, t1 = left
    x2, y2, z2, t2 = right
    zz, tt = z1 * z2, t1 * t2 * _D
    e, f, g, h = (value % _PRIME for value in (x1 * y2 + y1 * x2, zz - tt, zz + tt, y1 * y2 + x1 * x2))
    return e * f % _PRIME, g * h % _PRIME, f * g % _PRIME, e * h % _PRIME


def _decode(encoded: int) -> tuple[int, ...]:
    """The point with this encoding, or () if there is none or its x is 0, which no real key has."""
    odd, y = divmod(encoded, 1 << 255)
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
    """Whether `signature` is valid for the public `key`. Other tasks run meanwhile, because a board needs seconds."""
    negated_key = _decode(_number(key) ^ 1 << 255)
    s = _number(signature[32:])
    if len(key) != 32 or len(signature) != 64 or not negated_key or s >= _ORDER:
        return False
    k = _number(await sha512.digest(signature[:32] + key + message)) % _ORDER
    base = _decode(_divide(4, 5))
    # The first half of the signature has to be the point s * base - k * key.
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
