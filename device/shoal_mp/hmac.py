"""HMAC-SHA256 (RFC 2104), which MicroPython does not ship."""

from hashlib import sha256


def mac(key: bytes, *parts: bytes | memoryview) -> bytes:
    """The MAC of the concatenated parts. The key has at most 64 bytes."""
    for pad in (0x36, 0x5C):
        state = sha256(bytes(byte ^ pad for byte in key + bytes(64 - len(key))))
        for part in parts:
            state.update(part)
        digest = state.digest()
        parts = (digest,)
    return digest


def authentic(key: bytes, context: bytes, message: bytes) -> bool:
    """Whether `message` ends with the MAC of `context` and of the rest of the message."""
    # Comparing MACs of both sides keeps the duration from revealing how many bytes were right.
    return mac(key, mac(key, context, message[:-32])) == mac(key, message[-32:])
