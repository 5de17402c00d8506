"""Finds the erased streams that must also leave the archives (`shoal.model.encoding.names.ERASURE_PREFIX`)."""

from __future__ import annotations

from typing import Final

import apsw

from shoal.model.encoding.names import ERASURE_PREFIX

# The prefix has a NUL character, at which SQLite's functions for text would stop. "0" is the character after "/".
_ERASED: Final = """
    FROM snapshot p CROSS JOIN stream s ON s.name = CAST(substr(CAST(p.stream AS BLOB), :skipped + 1) AS TEXT)
    WHERE p.stream > :prefix AND p.stream < :end AND s.tombstoned
"""
_VALUES: Final[dict[str, str | int]] = {
    "prefix": ERASURE_PREFIX,
    "end": ERASURE_PREFIX.removesuffix("/") + "0",
    "skipped": len(ERASURE_PREFIX),
}


def erasures_so_far(connection: apsw.Connection) -> tuple[int, int]:
    """Return the number of those streams and the time of the latest erasure. Each erasure changes one of the two."""
    count, latest_us = connection.execute(
        f"SELECT count(*), ifnull(max(p.epoch_us), 0) {_ERASED}", _VALUES
    ).get
    return count, latest_us


def erased_streams(connection: apsw.Connection) -> list[str]:
    """Return the ids of those streams."""
    return [name for (name,) in connection.execute(f"SELECT s.name {_ERASED}", _VALUES)]
