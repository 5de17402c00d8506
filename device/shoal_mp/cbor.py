"""A CBOR encoder (RFC 8949) that supports the JSON data types and bytes."""

from struct import pack, unpack


def _head(major: int, value: int) -> bytes:
    if value < 24:
        return pack(">B", major << 5 | value)
    for width in range(4):
        if not value >> (8 << width):
            return pack(">B" + "BHIQ"[width], major << 5 | 24 + width, value)
    raise ValueError("integer over 64 bits")


def dumps(value: object) -> bytes:
    """Encode `value` as CBOR. A float is encoded in single precision if that is exact, and as null if not finite."""
    if isinstance(value, float) and value - value:  # x - x is non-zero only for NaN and infinity
        value = None
    if value is None or isinstance(value, bool):
        return _head(7, 22 if value is None else 20 + value)
    if isinstance(value, int):
        return _head(0, value) if value >= 0 else _head(1, ~value)
    if isinstance(value, float):
        single = abs(value) < 3e38 and unpack("f", pack("f", value))[0] == value
        return pack(">Bf", 0xFA, value) if single else pack(">Bd", 0xFB, value)
    if isinstance(value, (str, bytes)):
        major, data = (3, value.encode()) if isinstance(value, str) else (2, value)
        return _head(major, len(data)) + data
    if isinstance(value, (list, tuple)):
        return _head(4, len(value)) + b"".join(map(dumps, value))
    if isinstance(value, dict):
        keys_and_values = sum(value.items(), ())
        return _head(5, len(value)) + b"".join(map(dumps, keys_and_values))
    raise TypeError(type(value))
