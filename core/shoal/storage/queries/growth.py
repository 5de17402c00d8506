"""Samples a store's events, to find the streams that grow."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import apsw

from shoal.model.machine.sizes import EVENT_ROW_BYTES

_EVENT: Final = """
    SELECT s.name, e.version, s.version, s.visible_from,
        length(e.data) + coalesce(length(e.metadata), 0) + coalesce(length(e.tags), 0),
        coalesce((SELECT epoch_us FROM event WHERE stream = s.id AND version = s.visible_from), e.epoch_us)
    FROM event e JOIN stream s ON s.id = e.stream
    WHERE e.position = ? AND e.version >= s.visible_from AND NOT s.tombstoned
"""


class SampledEvent(NamedTuple):
    """An event of about `bytes` in the database, and the state of its stream.

    `share` is the stream's part of the store's events from this event on. The stream holds `stream_events`, of which
    the oldest was recorded at `oldest_us`.
    """

    stream_id: str
    version: int
    bytes: int
    share: float
    is_last: bool
    stream_events: int
    oldest_us: int


def sample_events(
    connection: apsw.Connection, groups: Sequence[Sequence[int]]
) -> list[list[SampledEvent | None]]:
    """Return the event at each position of each group, or None where it has been removed."""
    head = connection.execute("SELECT max(position) FROM event").get

    def sampled(position: int) -> SampledEvent | None:
        row = connection.execute(_EVENT, (position,)).fetchone()
        if row is None:
            return None
        name, version, last, first, size, oldest_us = row
        share = (last + 1 - version) / (head + 1 - position)
        return SampledEvent(
            name, version, size + EVENT_ROW_BYTES, share, version == last, last + 1 - first, oldest_us
        )

    return [[sampled(position) for position in group] for group in groups]
