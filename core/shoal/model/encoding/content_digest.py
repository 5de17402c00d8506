"""Digests of event content. A value has the same digest in JSON and CBOR; other payloads are hashed as bytes.

The canonical form is msgpack with sorted keys. As in JCS (RFC 8785), a float without a fraction becomes an integer.
Numbers that msgpack cannot represent become msgpack extensions.
"""

from __future__ import annotations

from collections.abc import Sequence
from decimal import Decimal
from hashlib import blake2b
from typing import Any

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.encoding.cbor import decode_cbor
from shoal.model.encoding.values import exact_value, plain_number
from shoal.types import CBOR, JSON, Limits

DIGEST_BYTES = 16

_encode = msgspec.msgpack.Encoder(order="sorted").encode
_decode_json = msgspec.json.decode
_BIG, _EXACT = 1, 2
"""The msgpack extension codes for an integer beyond 64 bits, and for a number that a double cannot represent."""
_INT64_MIN, _UINT64_MAX = -(1 << 63), (1 << 64) - 1
_ANY_DEPTH = Limits(depth=1 << 30)
_Canonical = tuple[str | None, Any]


def content_digest(
    event_type: str,
    data: bytes,
    content_type: str | None,
    metadata: bytes | None,
    metadata_type: str | None,
    tags: Sequence[str] | None,
    occurred_us: int | None = None,
    *,
    exact: bool,
) -> bytes:
    """Return the BLAKE2b-128 digest by which events are compared. Never raises for stored content.

    Missing metadata equals empty metadata, and missing tags equal an empty list. Unless `exact` is set, numbers are
    equal if they round to the same double.
    """
    described = None if metadata is None else _canonical(metadata, metadata_type, exact)
    if described == (None, {}):
        described = None
    content: tuple[Any, ...] = (event_type, _canonical(data, content_type, exact), described, tags or ())
    if occurred_us is not None:
        content += (occurred_us,)
    return blake2b(_encode(content), digest_size=DIGEST_BYTES).digest()


def _canonical(raw: bytes, content_type: str | None, exact: bool) -> _Canonical:  # noqa: FBT001 - private helper
    """Return (None, canonical value) for a decodable payload, and (media type, raw bytes) for any other."""
    try:
        if content_type is None or content_type == JSON:
            return None, _plain(exact_value(raw, None) if exact else _decode_json(raw), exact)
        if content_type == CBOR:
            return None, _plain(decode_cbor(raw, _ANY_DEPTH), exact)
    except (msgspec.MsgspecError, ValueError, RecursionError, InvalidRequest):
        return content_type or JSON, raw  # this release cannot decode the payload, so compare its bytes
    return content_type, raw


def _plain(value: Any, exact: bool) -> Any:  # noqa: FBT001 - an internal helper
    """Return a decoded value in its canonical form. An object is changed in place."""
    if type(value) is dict:
        for key, member in value.items():
            # Most members are texts or fractions, which stay as they are.
            if type(member) is not str and (type(member) is not float or member.is_integer()):
                value[key] = _plain(member, exact)
        return value
    if type(value) is Decimal:
        if not exact:
            raise ValueError(
                "decimals are refused: the first release of shoal cannot read them, "
                "and every release must compute the same digest"
            )
        value = plain_number(value)
        if type(value) is Decimal:
            return msgspec.msgpack.Ext(_EXACT, str(value).encode())
    kind = type(value)
    if kind is list:
        return [_plain(item, exact) for item in value]
    if kind is float and value.is_integer():
        value = int(value)
        kind = int
    if kind is int and not _INT64_MIN <= value <= _UINT64_MAX:
        return msgspec.msgpack.Ext(_BIG, value.to_bytes((value.bit_length() + 8) // 8, "big", signed=True))
    return value
