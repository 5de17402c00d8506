"""SQL that is shared by the reads that look into payloads. It refers to an event `e` and its stream `s`."""

from __future__ import annotations

import json
from typing import Any, Final

import apsw

from shoal.storage.queries.filters import READABLE, globs, in_scope
from shoal.store.common.ports import ScanView

COST: Final = (
    "(length(e.data) * iif(e.content_type IS NULL, 1, 8) "
    "+ ifnull(length(e.metadata), 0) * iif(e.metadata_type IS NULL, 1, 8))"
)
"""The work of reading an event, in bytes of JSON. Other payloads count more, because Python has to decode CBOR.

SQLite computes this from the header of a row, without reading the payloads."""

VISIBLE: Final = (
    f"{READABLE} AND (:system OR substr(s.name, 1, 1) <> '$') "  # noqa: S608 - constants
    f"AND (:globs = '[]' OR {in_scope(':globs')}) "
    "AND (s.name NOT IN (SELECT key FROM json_each(:hidden)) "
    "OR e.version >= (SELECT value FROM json_each(:hidden) WHERE key = s.name))"
)
"""The event is not deleted, and the caller may see its stream."""


def visible_arguments(view: ScanView) -> dict[str, Any]:
    """The arguments of `VISIBLE`."""
    return {
        "system": view.scope.system,
        "globs": globs(view.scope.patterns),
        "hidden": json.dumps(view.hidden),
    }


def scalar(connection: apsw.Connection, sql: str, **arguments: Any) -> Any:
    """The only value that a statement returns, or None if it returns no row."""
    return connection.execute(sql, arguments).get
