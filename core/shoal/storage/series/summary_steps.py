"""Takes one step towards a series from cached summaries. `shoal.storage.series.summaries` schedules the steps.

A series is cached as *chunks*, each of which has the values and summaries of one range of positions. A *gap* is a range
that the query needs and no chunk covers. One step (the function `step`) does this:

1. It drops the chunks whose events have been removed, replaced or given other times.
2. It stores one chunk for the first gap. The series' *companions* get theirs from the same read. These are other fields
   of its stream and, with `neighbours`, of the streams that share its pages.
3. If no gap is left, it computes the series from the chunks, the newest events and the roll-ups.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

import apsw

from shoal.errors import Timeout
from shoal.model.series.blocks import Values
from shoal.model.series.series import Series, SeriesQuery
from shoal.model.series.timeline import Cached
from shoal.model.time.corrections import decode_corrections
from shoal.model.time.timestamps import ALWAYS, Span, happened
from shoal.storage.extents import of_series, reads
from shoal.storage.series.companions import companions
from shoal.storage.series.past_changes import chain_at, changes, position_from
from shoal.storage.series.series import tail_values
from shoal.storage.series.series_chunks import Read, count_events, positions_of, read_chunks
from shoal.storage.series.series_roll_ups import RollUpReader, without_removed
from shoal.storage.series.summaries_db import Changes, Chunk, SummariesDb, SummariesFullError
from shoal.store.common.ports import ScanView

STORED_EVENTS: Final = 256
"""The newest events of a time series are saved as a summary only once there are this many.

Until then, each request rereads those events. Refreshing a chart therefore rarely writes to disk.
"""
PARTIAL_CHUNKS: Final = 16
"""When a time series summary has more partly filled chunks than this, they are rebuilt as larger chunks."""


class Job(NamedTuple):
    """One step of a series. `key` returns the cache key of a query, and `neighbours` is passed to `companions`."""

    view: ScanView
    query: SeriesQuery
    key: Callable[[SeriesQuery], bytes]
    neighbours: bool
    timeout_ms: int


@reads(lambda found, _db, job: of_series(found, job.view, job.query))
def step(connection: apsw.Connection, db: SummariesDb, job: Job) -> tuple[Series | None, bool]:
    """Run one step of a time series query, summarising at most one more chunk of its events.

    Returns the series, or None if more steps are needed, and whether a chunk was stored.
    """
    deadline = time.monotonic() + job.timeout_ms / 1_000
    view = job.view
    query = job.query
    db.prepare()
    series, chunks = _current_chunks(connection, db, job, query)
    db.mark_used(series)
    wanted = positions_of(connection, view, query)
    # The newest events are only read, and not stored as a chunk, while they are fewer than `STORED_EVENTS`.
    newest = None
    has_built = False
    if gaps := _gaps(chunks.values(), wanted):
        gap = gaps[0]
        if gap.stop == wanted.stop and count_events(connection, query, gap, STORED_EVENTS) < STORED_EVENTS:
            (read,) = read_chunks(connection, view, [query], gap)
            newest = read if read.chunk.stop == gap.stop else None
        if has_built := newest is None:
            number, chunk = _add_chunks(connection, db, job, series, gap, wanted.stop)
            chunks[number] = chunk
            if len(gaps) > 1 or chunk.stop < gap.stop:
                return None, True
    view = without_removed(connection, view)
    return _computed(
        db, chunks, newest, view, query, RollUpReader(connection, view, query), deadline
    ), has_built


def _add_chunks(
    connection: apsw.Connection, db: SummariesDb, job: Job, series: int, gap: range, end: int
) -> tuple[int, Chunk]:
    """Store the first chunk in a gap of the job's series, and return it with its id. `end` is where its range ends.

    The companions that lack the same positions get their chunks too.
    """
    if not db.evict():
        raise SummariesFullError
    queries = {series: job.query}
    for query in (
        companions(connection, job.view, job.query, gap, neighbours=job.neighbours) if db.has_room() else ()
    ):
        other, chunks = _current_chunks(connection, db, job, query)
        # All share one read, so the gap shrinks to the positions that each of them lacks.
        if other not in queries and (gaps := _gaps(chunks.values(), gap)) and gaps[0].start == gap.start:
            queries[other] = query
            gap = gaps[0]
    chunk_reads = read_chunks(connection, job.view, [*queries.values()], gap)
    new = [
        (each, read.chunk._replace(is_partial=read.chunk.stop == end), read.values, read.versions)
        for each, read in zip(queries, chunk_reads, strict=True)
    ]
    return db.add(new)[0], new[0][1]


def _current_chunks(
    connection: apsw.Connection, db: SummariesDb, job: Job, query: SeriesQuery
) -> tuple[int, dict[int, Chunk]]:
    """Delete the outdated chunks of a series. Return the id of the series, and its other chunks."""
    view = job.view
    # `Changes` has the number of removed events and the corrections of times, and is saved with each series.
    # `readable_from` is a JSON object with the first readable version of each stream that has had events removed.
    current_changes, readable_from = changes(connection, view, query.stream_id)
    if (cached := db.series(job.key(query), current_changes)) is None:
        raise SummariesFullError
    series, cached_changes = cached
    chunks = db.chunks(series)
    # Drop cached summaries that cover events beyond the end of the store's database file. This happens when a power cut
    # loses the file's latest SQLite commits.
    obsolete = {number for number, chunk in chunks.items() if chunk.stop > view.base + 1}
    # The count of removed events only grows, so a lower one means that the store has gone back in time.
    if current_changes.removed < cached_changes.removed or _is_other_timeline(connection, chunks):
        obsolete.update(chunks)
    else:
        if current_changes.removed != cached_changes.removed and query.stream_id is not None:
            _trim(connection, db, chunks, query.stream_id, readable_from)
        obsolete |= _obsolete(db, chunks, cached_changes, current_changes, readable_from)
    if obsolete or cached_changes != current_changes:
        db.remove(series, obsolete, current_changes)
        chunks = db.chunks(series)
    return series, chunks


def _trim(
    connection: apsw.Connection, db: SummariesDb, chunks: dict[int, Chunk], stream_id: str, readable_from: str
) -> None:
    """Take the values of a stream's removed events out of the chunk in which its remaining events begin.

    Retention removes a few events at a time, and rebuilding that chunk each time would read thousands of pages. A chunk
    with events that lack a value must be rebuilt, because their times are not cached.
    """
    version = json.loads(readable_from).get(stream_id, 0)
    position = position_from(connection, stream_id, version) or 0
    for number, chunk in chunks.items():
        if (
            chunk.has_only_values
            and chunk.start < position < chunk.stop
            and db.versions(number).get(stream_id, version) < version
        ):
            db.trim(number, position, {stream_id: version})


def _is_other_timeline(connection: apsw.Connection, chunks: dict[int, Chunk]) -> bool:
    """Whether the cached time series summaries in `chunks` describe events that the store does not have.

    This can happen if someone replaces the database files with older copies.
    """
    # A chunk has the position (`anchor`) and the hash (`chain`) of the last event that was read for it. The newest
    # chunk whose event still exists decides.
    for chunk in reversed(chunks.values()):
        if (stored_hash := chain_at(connection, chunk.anchor)) is not None:
            return stored_hash != chunk.chain
    return False


def _obsolete(
    db: SummariesDb, chunks: dict[int, Chunk], known: Changes, now: Changes, readable_from: str
) -> set[int]:
    """Return the ids of the chunks of precomputed series summaries that must be rebuilt.

    A chunk is rebuilt if its events have changed, or if it should be merged with other chunks.
    """
    obsolete: set[int] = set()
    # These are the corrections that were added or withdrawn since the chunks were built.
    for each in {*decode_corrections(known.corrections)} ^ {*decode_corrections(now.corrections)}:
        obsolete.update(
            n for n, chunk in chunks.items() if chunk.start <= each.last and each.first < chunk.stop
        )
    if now.removed != known.removed:
        # `firsts` maps each stream to its oldest remaining version. Rebuild the chunks that cover an older version,
        # because they summarise events that have been removed.
        firsts = json.loads(readable_from)
        obsolete.update(
            n for n in chunks if any(firsts.get(name, 0) > v for name, v in db.versions(n).items())
        )
    if obsolete:
        # Also rebuild the empty chunks that precede an obsolete chunk, so that they get merged.
        end = max(chunks[n].start for n in obsolete)
        obsolete.update(n for n, chunk in chunks.items() if chunk.first_us is None and chunk.start < end)
    small = [n for n, chunk in chunks.items() if chunk.is_partial]
    return obsolete.union(small) if len(small) > PARTIAL_CHUNKS else obsolete


def _gaps(chunks: Iterable[Chunk], wanted: range) -> list[range]:
    """Return the parts of `wanted` that no chunk covers. The chunks must be sorted."""
    gaps = []
    start = wanted.start
    for chunk in chunks:
        gaps.append(range(start, min(chunk.start, wanted.stop)))
        start = max(start, chunk.stop)
    return [gap for gap in (*gaps, range(start, wanted.stop)) if gap]


def _computed(
    db: SummariesDb,
    chunks: dict[int, Chunk],
    newest: Read | None,
    view: ScanView,
    query: SeriesQuery,
    roll_ups: RollUpReader,
    deadline: float,
) -> Series:
    """Compute a series from the stored summary chunks, the events not yet summarised, and roll-ups. Raises Timeout."""
    asked = query.span(ALWAYS)
    ends = [(each.first_us, each.last_us) for each in (*chunks.values(), *([newest.chunk] if newest else []))]
    times = [
        each
        for each in chain((query.since_us, query.until_us), *ends, map(happened, view.tail), roll_ups.ends())
        if each is not None and asked.has(each)
    ]
    timeline = roll_ups.timeline(query.span(Span(min(times, default=0), max(times, default=0))))

    def load(chunk: int, block: int) -> Values:
        if time.monotonic() > deadline:
            raise Timeout("the series took longer than the store's timeout; ask for a shorter range")
        return db.values(chunk, block)

    cached = [Cached(db.blocks(n), partial(load, n)) for n, chunk in chunks.items() if chunk.overlaps(asked)]
    loose = [tail_values(view, query.fields), *([newest.values] if newest else [])]
    return roll_ups.completed(timeline.series(roll_ups.parts(timeline), cached, loose, sampled=False))
