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
    """Return the values of `KEYS` in stored metadata. Only a non-empty string is an id.

    Damaged metadata has no ids. It must not stop the writer, and verification reports it.
    """
    if metadata is None or (b"tion_id" not in metadata and b"\\u" not in metadata and media_type != CBOR):
        return {}
    if media_type == CBOR:
        return _of_cbor(metadata)
    if media_type not in (None, JSON):
        return {}
    try:
        fields = _decode_fields(metadata)
        texts = {key: bytes(fields[key]) for key in KEYS if key in fields}
        return {key: _decode_text(raw) for key, raw in texts.items() if raw.startswith(b'"') and raw != b'""'}
    except (msgspec.DecodeError, UnicodeDecodeError):
        return {}


def _of_cbor(metadata: bytes) -> dict[str, str]:
    import cbor2

    try:
        fields = cbor2.loads(metadata)
    except cbor2.CBORDecodeError:
        return {}
    if not isinstance(fields, dict):
        return {}
    return {key: fields[key] for key in KEYS if isinstance(fields.get(key), str) and fields[key]}
