"""Reads the causation id and the correlation id from an event's metadata."""

from __future__ import annotations

from typing import Final

import msgspec

from shoal.types import CBOR, JSON

CAUSATION: Final = "causation_id"
CORRELATION: Final = "correlation_id"
KEYS: Final = (CAUSATION, CORRELATION)

_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_text: Final = msgspec.json.Decoder(str).decode


def related_ids(metadata: bytes | None, media_type: str | None) -> dict[str, str]:
    """Return the causation id and the correlation id in stored metadata. Only non-empty strings count as ids.

    Damaged metadata yields no ids and raises nothing, so that the writer keeps running. Verification reports the
    damage.
    """
    # Avoid decoding JSON that cannot have either key. Both end in "tion_id", unless they are written with escapes.
    if metadata is None or (b"tion_id" not in metadata and b"\\u" not in metadata and media_type != CBOR):
        return {}
    if media_type == CBOR:
        return _of_cbor(metadata)
    if media_type not in (None, JSON):
        return {}
    ids: dict[str, str] = {}
    try:
        fields = _decode_fields(metadata)
        for key in KEYS:
            if key in fields and (text := _text_in(fields[key])):
                ids[key] = text
    except (msgspec.DecodeError, UnicodeDecodeError):
        return {}
    return ids


def _text_in(value: msgspec.Raw) -> str:
    try:
        return _decode_text(value)
    except msgspec.ValidationError:
        return ""


def _of_cbor(metadata: bytes) -> dict[str, str]:
    import cbor2

    try:
        fields = cbor2.loads(metadata)
    except cbor2.CBORDecodeError:
        return {}
    if not isinstance(fields, dict):
        return {}
    return {key: fields[key] for key in KEYS if isinstance(fields.get(key), str) and fields[key]}
