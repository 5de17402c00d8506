"""A CBOR encoder (RFC 8949) for the values of JSON and for bytes."""

from struct import pack, unpack


def _head(major: int, number: int) -> bytes:
    if number < 24:
        return pack("B", major << 5 | number)
    for width in range(4):
        if not number >> (8 << width):
            return pack(">B" + "BHIQ"[width], major << 5 | 24 + width, number)
    raise ValueError("integer over 64 bits")


def dumps(value: object) -> bytes:
    """Encode `value`. A float takes four bytes if that loses nothing."""
    if value is None or isinstance(value, bool):
        return _head(7, 20 + (False, True, None).index(value))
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
        return _head(5, len(value)) + b"".join(dumps(key) + dumps(item) for key, item in value.items())
    raise TypeError(type(value))
