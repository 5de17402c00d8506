"""Records of stored event ids, with digests that show whether two events with the same id are equal."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

import msgspec

from shoal.model.encoding.content_digest import content_digest
from shoal.model.machine.commands import ProposedEvent
from shoal.model.rows import (
    CLOCK_US,
    CONTENT_TYPE,
    DATA,
    EVENT_TYPE,
    METADATA,
    METADATA_TYPE,
    OCCURRED_US,
    POSITION,
    TAGS,
    VERSION,
)
from shoal.model.time.timestamps import happened

encode_tags = msgspec.json.encode
decode_tags = msgspec.json.Decoder(list[str]).decode
"""Decodes the tags of a stored row."""
_encode_content = msgspec.msgpack.Encoder().encode


class StoredId(msgspec.Struct, frozen=True, gc=False):
    """What the store remembers about an event id, in order to detect duplicate appends.

    `rounded`, `exact` and `stored` are digests of the event's content. `rounded` treats numbers as doubles, `exact`
    uses all their digits, and `stored` covers the raw bytes. An event removed by retention or scavenging keeps only
    `stored`. An event of a deleted stream keeps no digest.

    `occurred_us` is the time that the sender supplied. `happened_us` is the time that users see.
    """

    version: int
    position: int = 0
    rounded: bytes = b""
    exact: bytes = b""
    stored: bytes = b""
    occurred_us: int | None = None
    happened_us: int | None = None


StoredIds = list[StoredId | None]
"""For each event being appended, the already stored event with the same id, or None if there is none."""


def digest_of(event: ProposedEvent, *, exact: bool) -> bytes:
    """Digest of an event's content. Events with equal digests are equal."""
    return content_digest(
        event.event_type,
        event.data,
        event.content_type,
        event.metadata,
        event.metadata_type,
        event.tags,
        event.occurred_us,
        exact=exact,
    )


def stored_id_of(row: Sequence[Any]) -> StoredId:
    """Return the `StoredId` of a row: its version, position and digests."""
    tags = None if row[TAGS] is None else decode_tags(row[TAGS])
    content = (
        row[EVENT_TYPE],
        row[DATA],
        row[CONTENT_TYPE],
        row[METADATA],
        row[METADATA_TYPE],
        tags,
        row[OCCURRED_US],
    )
    return StoredId(
        row[VERSION],
        row[POSITION],
        content_digest(*content, exact=False),
        content_digest(*content, exact=True),
        stored_digest((row[EVENT_TYPE], *row[DATA:CLOCK_US], row[OCCURRED_US])),
        row[OCCURRED_US],
        happened(row),
    )


def removed_duplicate(event: ProposedEvent, removed: StoredId) -> StoredId:
    """Return a copy of `removed` that lets the usual digest comparison tell whether `event` is a duplicate.

    That comparison uses the `exact` digest, but a removed event keeps only a digest of its raw bytes. If `event` has
    the same raw bytes, the copy gets the `exact` digest of `event`. Otherwise the copy gets an empty digest, which
    matches nothing.
    """
    tags = encode_tags(event.tags) if event.tags else None
    payload = (event.data, event.content_type, event.metadata, event.metadata_type)
    content = (event.event_type, *payload, tags, event.occurred_us)
    same = stored_digest(content) == removed.stored
    exact = digest_of(event, exact=True) if same else b""
    return StoredId(removed.version, removed.position, exact=exact, stored=removed.stored)


def stored_digest(content: Sequence[Any]) -> bytes:
    """Hash an event's content as it is stored, without its id, version or position. 10x faster than `digest_of`."""
    return blake2b(_encode_content(content), digest_size=8).digest()
