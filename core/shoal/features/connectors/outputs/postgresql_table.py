"""The PostgreSQL table that an output connector writes to: its SQL statements, and each event's row."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

import msgspec

from shoal.base.ids import unpack
from shoal.types import CBOR, JSON, LOST_MARK, Event, decode_payload

DEFAULT_TABLE: Final = "shoal_events"
NAME_BYTES: Final = 63
"""The maximum length of a PostgreSQL identifier. PostgreSQL truncates longer names without an error."""

KEY: Final = "recorded_at, fingerprint"
"""The primary key. It excludes `time`, because a clock correction may change an event's time before a resend."""

_TIME: Final = "timestamp with time zone"
COLUMNS: Final = {
    "time": _TIME,
    "stream_id": "text",
    "event_type": "text",
    "data": "jsonb",
    "metadata": "jsonb",
    "tags": "jsonb",
    "event_id": "text",
    "version": "bigint",
    "position": "bigint",
    "content_type": "text",
    "payload": "bytea",
    "recorded_at": _TIME,
    "fingerprint": "bytea",
}
"""The name and the type of each column, in the order of a row's values."""

Row = tuple[Any, ...]
"""The values of an event's columns. Times are microseconds since 1970."""

FIND_COLUMNS: Final = (
    "SELECT attname::text, format_type(atttypid, atttypmod) "
    "FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0"
)
FIND_ID: Final = (
    "SELECT concat_ws('/', system_identifier, current_database(), to_regclass($1)::oid) "
    "FROM pg_control_system()"
)
"""The query for an id of the destination table.

The id changes if the table or the PostgreSQL server is replaced, but not if a standby takes over.
"""

# This checks the privileges for the table $1 and its columns $2. ON CONFLICT reads the key, so that needs SELECT too.
MAY_INSERT: Final = (
    "SELECT bool_and(has_column_privilege($1::text, name, 'INSERT') "
    "AND (name NOT IN ('recorded_at', 'fingerprint') OR has_column_privilege($1::text, name, 'SELECT'))) "
    "FROM unnest($2::text[]) AS name"
)
READ_VALUES: Final = "SELECT num_nulls({})".format(
    ", ".join(f"${number}::{kind}" for number, kind in enumerate(COLUMNS.values(), 1))
)
"""A query that makes PostgreSQL read the values of one row, without involving any table.

If it fails, the event is to blame for a failed insert, and not the table. The result of `num_nulls` is not used.
"""

_ESCAPES: Final = re.compile(
    r"\\\\|(\\ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2}|\\u(?!00[0-7]|d[89a-f])[0-9a-f]{4})", re.IGNORECASE
)
"""Matches an escaped backslash, or captures the JSON escape of a character outside ASCII."""

_encode = msgspec.json.Encoder(decimal_format="number").encode


def quoted(name: str) -> str:
    """Return `name` as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


class Table:
    """Builds the SQL statements for one table. `name` is NAME or SCHEMA.NAME. Raises ValueError if it is invalid."""

    def __init__(self, name: str) -> None:
        parts = name.split(".")
        if len(parts) > 2 or not all(p.isprintable() and 0 < len(p.encode()) <= NAME_BYTES for p in parts):
            raise ValueError(f"write the table as NAME or SCHEMA.NAME, each with 1 to {NAME_BYTES} bytes")
        self.schema = parts[0] if len(parts) == 2 else None
        self.bare_name = parts[-1]
        self.name = ".".join(map(quoted, parts))

    @property
    def create(self) -> str:
        """Return the SQL that creates the table, with an index on stream id and time."""
        # With the "C" collation, PostgreSQL can also use the index for `LIKE 'prefix%'`.
        types = COLUMNS | {"stream_id": 'text COLLATE "C"'}
        columns = ", ".join(f'"{name}" {kind}' for name, kind in types.items())
        return (
            f"CREATE TABLE {self.name} ({columns}, PRIMARY KEY ({KEY})); "
            f'CREATE INDEX ON {self.name} (stream_id, "time")'
        )

    @property
    def insert(self) -> str:
        """The SQL statement that inserts the rows that the table lacks. It takes one array for each column."""
        names = ", ".join(f'"{name}"' for name in COLUMNS)
        arrays = ", ".join(f"${number}::{kind}[]" for number, kind in enumerate(COLUMNS.values(), 1))
        return (
            f"INSERT INTO {self.name} ({names}) SELECT * FROM unnest({arrays}) ON CONFLICT ({KEY}) DO NOTHING"  # noqa: S608 - the name is quoted
        )


def missing_columns(found: Mapping[str, str]) -> list[str]:
    """Return the name and type of each required column that is missing from `found` or has the wrong type."""
    return [f"{name} {kind}" for name, kind in COLUMNS.items() if found.get(name) != kind]


def to_rows(events: Sequence[Event]) -> tuple[list[Row], dict[int, str]]:
    """Convert events to table rows.

    Also return a map from position to reason for events that PostgreSQL cannot store.
    """
    rows = []
    refused = {}
    for event in events:
        try:
            rows.append(_row(event))
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            refused[event.position] = f"the event cannot become a row: {error}"
    return rows, refused


def _row(event: Event) -> Row:
    event_id = unpack(event.id_raw)
    data = event.data_raw
    content_type = event.content_type or JSON
    # Two stores can use the same event id and position, and so can one store before and after a restore. The row's
    # fingerprint therefore includes the event's data too.
    identity = f"{event.stream_id}\0{event_id}\0{event.position}\0{event.event_type}\0".encode()
    return (
        event.clock_us,
        event.stream_id,
        event.event_type,
        _json(data, content_type),
        _json(event.metadata_raw, event.metadata_type or JSON),
        _json(event.tags_raw, JSON),
        event_id,
        event.version,
        event.position,
        # No column says that a row is the placeholder of a destroyed event, so `content_type` does. `LOST_MARK` is not
        # a media type, so no append can imitate it here.
        LOST_MARK if event.lost else content_type,
        None if content_type == JSON else data,
        event.epoch_us,
        blake2b(identity + data, digest_size=16).digest(),
    )


def _json(raw: bytes | None, content_type: str) -> str | None:
    """Return a payload as JSON text, or None if it is binary. CBOR byte strings are encoded as Base64."""
    if raw is None or content_type not in (JSON, CBOR):
        return None
    text = (raw if content_type == JSON else _encode(decode_payload(raw, CBOR))).decode()
    # The first test is quick. The second rules out an escaped backslash that is merely followed by the text `u0000`.
    if "\\u0000" in text and "\\u0000" in text.replace("\\\\", ""):
        raise ValueError(r"PostgreSQL cannot store the character NUL (\u0000) in JSON")
    # A database with the encoding SQL_ASCII stores any character as UTF-8, but cannot resolve its escape.
    return _ESCAPES.sub(lambda found: json.loads(f'"{found[1]}"') if found[1] else found[0], text)
