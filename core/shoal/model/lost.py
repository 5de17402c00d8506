"""Placeholders, which stand for events that damage has destroyed.

A placeholder is an ordinary row of the event table and of its stream's hash chain. Its mark is `LOST_MARK` in the
field `metadata_type`, where an append can only store None or CBOR. The event type alone proves nothing, because users
may append events of the type `$lost`.

A writer of placeholders must keep these rules, and has nothing else to store:

- The data is at feature level `PLACEHOLDERS` or above, so that earlier releases refuse it.
- The row is stored like any other, with `own_id` false and `reading_us` equal to its `epoch_us`.
- The versions of each stream stay consecutive. A placeholder whose stream is unknown gets the next version of
  `LOST_STREAM`.
- Placeholders go straight into a database that no node has open, and never into the log. A running node relies on
  this: it has no placeholders in memory, and a file without placeholders never gains one. A writer that also
  queries the file calls `shoal.storage.queries.placeholders.note_new_placeholders`.
- The journal begins after the first entry, as after a restore, so that a new member gets a copy of the database.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from shoal.model.rows import METADATA_TYPE, Row
from shoal.types import LOST_MARK

LOST_TYPE: Final = "$lost"
LOST_STREAM: Final = "$lost"
"""The system stream of the placeholders whose stream is unknown."""

_ID_BITS: Final = 0x8000_8000_0000_0000_0000
"""The version and variant of a UUIDv8. Its leading zeros sort it before the ids that a store generates."""


def placeholder(stream_id: str, version: int, position: int, epoch_us: int) -> Row:
    """Return the row that stands for a lost event. Its id is derived from `position`, and its data is `{}`.

    `epoch_us` must not decrease from one position to the next, so pass that of the preceding event.
    """
    event_id = (_ID_BITS | position).to_bytes(16)
    content = (b"{}", None, None, LOST_MARK, None)
    return (stream_id, version, position, event_id, LOST_TYPE, epoch_us, *content, epoch_us, None)


def is_lost(row: Sequence[Any]) -> bool:
    """Whether the row is a placeholder."""
    return bool(row[METADATA_TYPE] == LOST_MARK)
