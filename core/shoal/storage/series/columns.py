"""Reads many events with one statement that returns one row, because each row would acquire the GIL again."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import apsw
import msgspec

from shoal.storage.filters import scalar
from shoal.types import CBOR, JSON, decode_payload

LISTED: Final = "json_each(:positions) j CROSS JOIN event e ON e.position = j.value"


def json_texts(condition: str = "1") -> str:
    """Return SQL for the argument of `split_texts`. Data that is not JSON, or fails `condition`, is left empty."""
    return f"CAST(group_concat(iif(e.content_type IS NULL AND {condition}, e.data, ''), x'00') AS BLOB)"


def split_texts(joined: bytes | None, count: int) -> list[bytes]:
    """Return the JSON of each of `count` events. An empty text means that the event must be read with `data_at`."""
    texts = (joined or b"").split(b"\0")
    # Only damaged JSON contains the separator. Decoding the events one by one then finds it.
    return texts if len(texts) == count else [b""] * count


def read_columns(
    connection: apsw.Connection, columns: Sequence[str], source: str, arguments: Mapping[str, Any], *more: str
) -> list[Any]:
    """Return a list of values for each of the SQL expressions `columns`, and then the aggregates `more`."""
    selected = ", ".join([*(f"json_group_array({each})" for each in columns), *more])
    (row,) = connection.execute(f"SELECT {selected} FROM {source}", arguments)  # noqa: S608 - constants
    return [*map(msgspec.json.decode, row[: len(columns)]), *row[len(columns) :]]


def data_at(connection: apsw.Connection, positions: Sequence[int]) -> Iterator[tuple[int, Any]]:
    """Yield the position and the decoded data of each stored event among `positions`. Opaque data is left empty."""
    sql = (
        "SELECT json_group_array(json_array(e.position, e.content_type, "  # noqa: S608 - constants
        f"iif(ifnull(e.content_type IN ('{JSON}', '{CBOR}'), 1), hex(e.data), ''))) FROM {LISTED}"
    )
    if positions:
        for position, content_type, data in json.loads(
            scalar(connection, sql, positions=json.dumps(positions))
        ):
            yield position, decode_payload(bytes.fromhex(data), content_type)
