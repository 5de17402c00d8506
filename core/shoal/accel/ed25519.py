"""Verifies Ed25519 signatures (RFC 8032) in pure Python. All inputs are public, so timing reveals nothing.

Like OpenSSL, it checks the equation without the cofactor. A point is (X, Y, Z, T) in the RFC's extended coordinates.
"""

from __future__ import annotations

import hashlib

_Point = tuple[int, int, int, int]

_P = 2**255 - 19
_ORDER = 2**252 + 27742317777372353535851937790883648493
_D = -121665 * pow(121666, -1, _P) % _P
_SIGN = 1 << 255
"""The top bit of an encoded point, which is set if x is odd. The other 255 bits are y."""
_Y_OF_ORDER_8 = 0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826
_SMALL_ORDER = frozenset({0, 1, _P - 1, _Y_OF_ORDER_8, _P - _Y_OF_ORDER_8})
"""The y coordinates of the points of order 1, 2, 4 and 8."""
_BASE_X = 0x216936D3CD6E53FEC0A4E231FDD6DC5C692CC7609525A7B2C9562D608F25D51A
_BASE_Y = 4 * pow(5, -1, _P) % _P
_BASE = (_BASE_X, _BASE_Y, 1, _BASE_X * _BASE_Y % _P)


def is_weak(public_key: bytes) -> bool:
    """Return whether the key is a point of small order, or is not encoded canonically."""
    y = int.from_bytes(public_key, "little") % _SIGN
    return y >= _P or y in _SMALL_ORDER


def verify(message: bytes, signature: bytes, public_key: bytes) -> bool:
    """Return whether `signature` (64 bytes) is valid for `message` and `public_key` (32 bytes).

    The caller must reject weak public keys, because this function does not.
    """
    negated_key = _decode(int.from_bytes(public_key, "little") ^ _SIGN)
    s = int.from_bytes(signature[32:], "little")
    if negated_key is None or s >= _ORDER:
        return False
    k = int.from_bytes(hashlib.sha512(signature[:32] + public_key + message).digest(), "little") % _ORDER
    # The first half of a valid signature encodes the point s * base - k * key. One double-and-add loop computes both
    # products.
    addends = (None, _BASE, negated_key, _add(_BASE, negated_key))
    # This is the neutral element. `s` and `k` are below `_ORDER`, and so have at most 253 bits.
    point = (0, 1, 1, 0)
    for bit in range(252, -1, -1):
        point = _add(point, point)
        if addend := addends[(s >> bit & 1) + 2 * (k >> bit & 1)]:
            point = _add(point, addend)
    inverse = pow(point[2], -1, _P)
    x, y = point[0] * inverse % _P, point[1] * inverse % _P
    return (y + (x & 1) * _SIGN).to_bytes(32, "little") == signature[:32]


def _add(left: _Point, right: _Point) -> _Point:
    x1, y1, z1, t1 = left
    x2, y2, z2, t2 = right
    a = (y1 - x1) * (y2 - x2) % _P
    b = (y1 + x1) * (y2 + x2) % _P
    c = 2 * _D * t1 * t2 % _P
    d = 2 * z1 * z2 % _P
    e = b - a
    f = d - c
    g = d + c
    h = b + a
    return e * f % _P, g * h % _P, f * g % _P, e * h % _P


def _decode(encoded: int) -> _Point | None:
    """Recover x from y and the sign bit. Return None if no point of the curve has this y."""
    odd, y = divmod(encoded, _SIGN)
    square = (y * y - 1) * pow(_D * y * y + 1, -1, _P) % _P
    # If there is a square root, it is this power, or this power times the square root of -1.
    x = pow(square, (_P + 3) // 8, _P)
    if x * x % _P != square:
        x = x * pow(2, (_P - 1) // 4, _P) % _P
    if x * x % _P != square:
        return None
    if x & 1 != odd:
        x = _P - x
    return x, y, 1, x * y % _P
