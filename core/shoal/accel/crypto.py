"""Verifies Ed25519 signatures, and offers SHA-256, URL-safe Base64 and a constant-time comparison.

Verification has a native and a pure Python implementation. The rest comes from the standard library. To sign, use the
cryptography package: a Python implementation would leak the private key through its timing.
"""

from __future__ import annotations

import base64
import hashlib
import hmac

from shoal.accel import ed25519, native

_LIBRARY = "cryptography.hazmat.primitives.asymmetric.ed25519"


def is_native() -> bool:
    """Return whether signatures are verified by the native `cryptography` package rather than in Python."""
    return native.load(_LIBRARY) is not None


def implementation() -> native.Implementation:
    """Return the name of the implementation in use: native code or pure Python."""
    return native.name(is_native())


def verify_ed25519(message: bytes, signature: bytes, public_key: bytes) -> bool:
    """Return whether `signature` of `message` is valid for the raw `public_key`.

    Returns False if the signature or the key has the wrong length. Also returns False for a weak key (a curve point of
    small order), because anybody can forge signatures for such a key.
    """
    message, signature, public_key = (bytes(memoryview(part)) for part in (message, signature, public_key))
    if len(signature) != 64 or len(public_key) != 32 or ed25519.is_weak(public_key):
        return False
    library = native.load(_LIBRARY)
    if library is None:
        return ed25519.verify(message, signature, public_key)
    from cryptography.exceptions import InvalidSignature

    try:
        library.Ed25519PublicKey.from_public_bytes(public_key).verify(signature, message)
    except InvalidSignature:
        return False
    return True


def hash_sha256(data: bytes) -> bytes:
    """The SHA-256 digest of `data`."""
    return hashlib.sha256(data).digest()


def hash_sha256_base64(data: bytes) -> str:
    """The SHA-256 digest of `data`, in URL-safe Base64 without padding."""
    return base64_encode_urlsafe(hash_sha256(data))


def base64_encode_urlsafe(data: bytes) -> str:
    """Encode `data` in URL-safe Base64 without padding."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def base64_decode_urlsafe(text: str | bytes) -> bytes:
    """Decode URL-safe Base64, with or without padding. Raises ValueError for any other text."""
    given = text.encode(errors="replace") if isinstance(text, str) else bytes(text)
    try:
        # Python 3.15 warns of the two characters from the other alphabet. The comparison below refuses them.
        data = base64.urlsafe_b64decode(given.translate(None, b"+/") + b"=" * (-len(given) % 4))
    except ValueError:
        data = b""
    # The decoder silently skips invalid characters, so validate by re-encoding the result and comparing.
    padded = base64.urlsafe_b64encode(data)
    if given not in (padded, padded.rstrip(b"=")):
        raise ValueError("the text is not valid URL-safe Base64")
    return data


def secure_compare(left: bytes, right: bytes) -> bool:
    """Return whether both are equal, in a time that does not depend on where they differ."""
    return hmac.compare_digest(left, right)
