"""Finds the events that snapshots *hold*, and checks that a snapshot stands in for the events that a scavenge removes.

A class continues from its latest snapshot, so it needs all events after that. Both functions run on the writer thread.
"""

from __future__ import annotations

from typing import Any

from shoal.errors import InvalidRequest
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.reads.snapshot_kinds import class_of, shows_its_use
from shoal.store.common.ports import Queries


def snapshot_holds(connection: Any, queries: Queries, stream_id: str, first: int, end: int) -> dict[str, int]:
    """Map each class that needs any version from `first` to `end - 1` to the first one that it needs.

    A snapshot that is followed by removed events is of no use any more, and so holds nothing.
    """
    found = queries.latest_snapshots(connection, stream_id, first - 1) if end > first else ()
    needed = {class_of(each): each.version + 1 for each in found}
    return {name: version for name, version in needed.items() if version < end}


def require_cover(connection: Any, queries: Queries, stream_id: str, end: int) -> None:
    """Raise InvalidRequest unless a snapshot stands in for all events before version `end`.

    System streams need no snapshot.
    """
    if stream_id.startswith(SYSTEM_PREFIX):
        return
    latest = queries.latest_snapshots(connection, stream_id, 0)
    whole = (queries.covering_snapshot(connection, stream_id, each.version) for each in reversed(latest))
    cover = next((each for each in whole if each is not None and shows_its_use(each)), None)
    if cover is not None and cover.version >= end - 1:
        return
    if cover is not None:
        has = f"no snapshot later than version {cover.version}"
    else:
        has = "only an aggregate without a $sum as its snapshot" if latest else "no snapshot"
    fewer = "" if cover is None else f"remove fewer events (--before-version {cover.version + 1}), or "
    raise InvalidRequest(
        f"stream {stream_id!r} has {has}, so its state could not be computed after the removal. Save a snapshot of "
        f"version {end - 1} or later first. A program that computes its own state must save that itself; "
        f"`shoal snapshot save` serves only a stream whose events have a $sum. Otherwise {fewer}turn this check "
        "off if nothing computes a state from the stream (pass --no-snapshot, or require_snapshot: false over HTTP)",
        pointer="require_snapshot",
    )
