"""All queries on a store's SQLite file. This module is the adapter of the port `shoal.store.common.ports.Queries`.

The newest events are served from memory, so callers pass bounds that say which part to read from SQLite. Rows have the
field order of `shoal.types.Event`.

A query's decorator `reads` declares which events its result depends on. On a damaged file, that decides whether the
result can be trusted (see `shoal.storage.extents`). It takes a function of the result and the query's arguments.
"""

import apsw

from shoal.model.series.series import Series, SeriesQuery
from shoal.storage.extents import of_series, reads
from shoal.storage.filters import version_after
from shoal.storage.queries.causation import causation_lookups
from shoal.storage.queries.conditions import first_match, removed_match
from shoal.storage.queries.counts import count_readable, count_snapshots_and_tombstones
from shoal.storage.queries.event_ids import events_of_id, greatest_uuid, stored_ids, streams_that_may_have
from shoal.storage.queries.events import event_rows, events_at, last_event_us, matching_positions
from shoal.storage.queries.id_ranges import ids_beginning, last_ids
from shoal.storage.queries.parked import (
    first_parked,
    first_parked_of_streams,
    parked_after,
    parked_among,
    parked_between,
    parked_rows,
    places_at,
    replaying,
    replaying_of_streams,
)
from shoal.storage.queries.placeholders import count_placeholders, is_placeholder
from shoal.storage.queries.places import first_possible, next_position
from shoal.storage.queries.related import related_rows
from shoal.storage.queries.removals import (
    erased_events,
    has_cut,
    has_deleted_streams,
    last_cut,
    removable,
    removed_names,
    shortened_streams,
)
from shoal.storage.queries.retention import (
    changed_streams,
    few_streams,
    first_within,
    has_expired,
    last_beyond,
    may_have_snapshot,
    misdated_streams,
    near_limits,
)
from shoal.storage.queries.snapshots import (
    covering_snapshot,
    latest_snapshots,
    snapshot_sizes,
    snapshots,
    starts,
)
from shoal.storage.queries.stream_search import stream_ids
from shoal.storage.queries.streams import (
    head,
    head_and_rows,
    joined_payloads,
    stream_rows,
    stream_rows_within,
    streams,
)
from shoal.storage.series.roll_ups import roll_up_page, with_roll_ups
from shoal.storage.tables.sizes_db import surplus
from shoal.store.common.ports import ScanView

__all__ = [
    "causation_lookups",
    "changed_streams",
    "count_placeholders",
    "count_readable",
    "count_snapshots_and_tombstones",
    "covering_snapshot",
    "erased_events",
    "event_rows",
    "events_at",
    "events_of_id",
    "few_streams",
    "first_match",
    "first_parked",
    "first_parked_of_streams",
    "first_possible",
    "first_within",
    "greatest_uuid",
    "has_cut",
    "has_deleted_streams",
    "has_expired",
    "head",
    "head_and_rows",
    "ids_beginning",
    "is_placeholder",
    "joined_payloads",
    "last_beyond",
    "last_cut",
    "last_event_us",
    "last_ids",
    "latest_snapshots",
    "matching_positions",
    "may_have_snapshot",
    "misdated_streams",
    "near_limits",
    "next_position",
    "parked_after",
    "parked_among",
    "parked_between",
    "parked_rows",
    "places_at",
    "related_rows",
    "removable",
    "removed_match",
    "removed_names",
    "replaying",
    "replaying_of_streams",
    "roll_up_page",
    "series",
    "shortened_streams",
    "snapshot_sizes",
    "snapshots",
    "starts",
    "stored_ids",
    "stream_ids",
    "stream_rows",
    "stream_rows_within",
    "streams",
    "streams_that_may_have",
    "surplus",
    "version_after",
    "with_roll_ups",
]


@reads(of_series)
def series(connection: apsw.Connection, view: ScanView, query: SeriesQuery) -> Series:
    """Compute the time series of a field from its events."""
    from shoal.storage.series.series import (
        series as computed,  # a node whose data nobody charts never needs it
    )

    return computed(connection, view, query)
