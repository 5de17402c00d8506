"""Samples a store's events, to find the streams that grow."""

# The forecast of a full disk (shoal.node.forecast.watch) needs to know which streams fill it. It picks random positions
# from each day, and `sample_events` says whose events lie there. That finds a sensor that reports every second, but
# would miss a camera that stores a few pictures a day. So `large_streams` looks for such streams directly, and counts
# their events.
#
# In the SQL, the readable versions of a stream `s` are `s.visible_from` to `s.version`.

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import apsw

from shoal.model.machine.sizes import EVENT_ROW_BYTES
from shoal.storage.extents import (
    no_payloads,
    reads,
)

LARGE_BYTES: Final = 4096
"""A stream with events of this size can fill a disk although it has too few of them to appear in a sample."""
# `large_streams` examines the first `SEARCHED_STREAMS` streams, and returns at most `LARGE_STREAMS` of them.
SEARCHED_STREAMS: Final = 1_000
LARGE_STREAMS: Final = 8
COUNTED_EVENTS: Final = 20_000
"""`large_streams` omits a stream that has gained this many events, and leaves it to `sample_events`."""
# The forecast takes a large stream's mean event size from this many of its newest events (`LargeStream.latest`).
_SIZED_EVENTS: Final = 16

_LARGE: Final = """
    SELECT s.id, s.version, s.visible_from
    FROM (SELECT * FROM stream ORDER BY id LIMIT ?) s JOIN event e ON e.stream = s.id AND e.version = s.version
    WHERE e.position > ? AND length(e.data) >= ? AND s.version >= s.visible_from AND NOT s.tombstoned
    ORDER BY length(e.data) DESC LIMIT ?
"""
_POSITIONS: Final = "SELECT position FROM event WHERE stream = ? AND version >= ? ORDER BY version"
_EVENT: Final = """
    SELECT s.name, e.version, s.version, s.visible_from,
        length(e.data) + coalesce(length(e.metadata), 0) + coalesce(length(e.tags), 0),
        coalesce((SELECT epoch_us FROM event WHERE stream = s.id AND version = s.visible_from), e.epoch_us)
    FROM event e JOIN stream s ON s.id = e.stream
    WHERE e.position = ? AND e.version >= s.visible_from AND NOT s.tombstoned
"""


class SampledEvent(NamedTuple):
    """An event, and the state of its stream."""

    stream_id: str
    version: int
    bytes: int
    """About how much space the event takes in the database."""
    share: float
    """The fraction of the positions from this event to the store's end that belong to this stream."""
    is_last: bool
    stream_events: int
    """How many readable events the stream has."""
    oldest_us: int
    """When the first of those was recorded."""
    later_events: int
    """How many events the stream has from this one on."""


class LargeStream(NamedTuple):
    """A stream of large events."""

    latest: list[SampledEvent]
    counts: list[tuple[int, int]]
    """Pairs of a time in milliseconds, and the events that the stream had gained by then since the earliest time."""
    is_cut: bool
    """Whether events of this stream have been removed."""


@reads(no_payloads)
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
        later = last + 1 - version
        share = later / (head + 1 - position)
        return SampledEvent(
            name, version, size + EVENT_ROW_BYTES, share, version == last, last + 1 - first, oldest_us, later
        )

    return [[sampled(position) for position in group] for group in groups]


@reads(no_payloads)
def large_streams(connection: apsw.Connection, heads: Sequence[tuple[int, int]]) -> list[LargeStream]:
    """Count the events of streams whose last event is large. `heads` pairs times with the store's last position."""
    found = []
    # `heads` has a pair (time in ms, last position) for each measurement of the forecast. Only the events after the
    # earliest measurement count as growth.
    since = min(head for _, head in heads)
    arguments = (SEARCHED_STREAMS, since, LARGE_BYTES, LARGE_STREAMS)
    rows: list[Any] = connection.execute(_LARGE, arguments).fetchall()
    for stream, last, first in rows:
        start = max(first, last + 1 - COUNTED_EVENTS)
        positions = [each for (each,) in connection.execute(_POSITIONS, (stream, start)) if each > since]
        (latest,) = sample_events(connection, [positions[-_SIZED_EVENTS:]])
        if len(positions) < COUNTED_EVENTS and any(latest):
            # The stream's positions up to a measurement's head are the events that it had gained by that time.
            counts = [(at_ms, bisect_right(positions, head)) for at_ms, head in heads]
            found.append(LargeStream([each for each in latest if each], counts, first > 0))
    return found
