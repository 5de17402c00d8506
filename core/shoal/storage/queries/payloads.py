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
    """Implement `shoal.store.common.ports.Queries.joined_payloads`.

    The query returns a single row, so SQLite does all the work in one call, with the GIL released.
    """
    when, times = happened_in(connection, span)
    # The length is tested first, because SQLite knows it without reading the payload. `group_concat` receives the rows
    # in the order of the subquery.
    count, joined = connection.execute(
        "SELECT count(item), CAST(group_concat(item, char(0)) AS BLOB) FROM ("  # noqa: S608 - constants
        f"SELECT CASE WHEN length(e.data) > {PAYLOAD_BYTES} OR e.content_type = '{CBOR}' THEN NULL "
        f"WHEN ifnull(e.content_type, '{JSON}') = '{JSON}'{when} THEN e.data ELSE 'null' END AS item FROM event e "
        "WHERE e.stream = (SELECT id FROM stream WHERE name = ?) AND e.version BETWEEN ? AND ? ORDER BY e.version)",
        (*times, stream_id, low, high),
    ).get
    # JSON text cannot contain a zero byte.
    return joined.split(b"\0") if count == high - low + 1 else None
