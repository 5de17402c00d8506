"""Reads the payloads of many events as one value, which is much faster than reading a row for each event."""

from __future__ import annotations

from typing import Final

import apsw

from shoal.model.time.timestamps import Span
from shoal.storage.queries.filters import happened_in
from shoal.types import CBOR, JSON

PAYLOAD_BYTES: Final = 2_048
"""The largest payload that is joined with others. This limits the size of a page."""


def joined_payloads(
    connection: apsw.Connection, stream_id: str, low: int, high: int, span: Span | None
) -> list[bytes] | None:
    """Implement `shoal.store.common.ports.Queries.joined_payloads`, in one step of SQLite and thus without the GIL."""
    when, times = happened_in(connection, span)
    # SQLite knows the length without reading the payload, so the length is tested first. An aggregate function gets
    # the rows of an ordered subquery in that order.
    count, joined = connection.execute(
        "SELECT count(item), CAST(group_concat(item, char(0)) AS BLOB) FROM ("  # noqa: S608 - constants
        f"SELECT CASE WHEN length(e.data) > {PAYLOAD_BYTES} OR e.content_type = '{CBOR}' THEN NULL "
        f"WHEN ifnull(e.content_type, '{JSON}') = '{JSON}'{when} THEN e.data ELSE 'null' END AS item FROM event e "
        "WHERE e.stream = (SELECT id FROM stream WHERE name = ?) AND e.version BETWEEN ? AND ? ORDER BY e.version)",
        (*times, stream_id, low, high),
    ).get
    # JSON text cannot contain a zero byte.
    return joined.split(b"\0") if count == high - low + 1 else None
