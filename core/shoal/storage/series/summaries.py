"""Computes long time series from cached summaries (such as minimum, maximum and sum) of groups of events.

Summaries are built on demand, and appends never update them. Each request first deletes the outdated summaries, and
then reads the events that no summary covers. All work runs in short steps on a dedicated thread.

A series is cached as *chunks*, each of which has the values and summaries of one range of positions. A *gap* is a range
that the query needs and no chunk covers. One step (the function `_step`) does this:

1. It drops the chunks whose events have been removed, replaced or given other times.
2. It stores one chunk for the first gap. The series' *companions* get theirs from the same read. These are other fields
   of its stream and, with `neighbours`, of the streams that share its pages.
3. If no gap is left, it computes the series from the chunks, the newest events and the roll-ups.

`StoreSummaries` schedules the steps from the event loop. A request waits for a few of them. If they are not enough, it
gets None, and the rest are taken in the background.
"""

# These terms come from other modules:
#
# - A *view* fixes what a step reads: SQLite up to the position `base`, and then the `tail` of events in memory.
# - A *turn* comes from the store's limit on concurrent scans. Taking one for each step lets other requests in between.

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager
from functools import partial
from hashlib import sha256
from itertools import chain
from typing import Any, Final, NamedTuple, Protocol

import apsw

from shoal.base.jobs import Failures
from shoal.base.timeouts import SERIES_STEP_MS
from shoal.errors import DatabaseCorrupt, Timeout
from shoal.model.series.blocks import Values
from shoal.model.series.series import Series, SeriesQuery, interpretations
from shoal.model.series.timeline import Cached
from shoal.model.time.corrections import decode_corrections
from shoal.model.time.timestamps import ALWAYS, Span, happened
from shoal.storage.disk.workers import Submits, Worker
from shoal.storage.extents import of_series, reads
from shoal.storage.series.companions import companions
from shoal.storage.series.past_changes import chain_at, changes, position_from
from shoal.storage.series.series import tail_values
from shoal.storage.series.series_chunks import Read, count_events, is_large, positions_of, read_chunks
from shoal.storage.series.series_roll_ups import RollUpReader, without_removed
from shoal.storage.series.summaries_db import Changes, Chunk, SummariesDb, SummariesLostError
from shoal.store.common.ports import Reader, ScanView, Scope, T, Ts

STORED_EVENTS: Final = 256
"""The newest events of a time series are saved as a summary only once there are this many.

Until then, each request rereads those events. Refreshing a chart therefore rarely writes to disk.
"""
PARTIAL_CHUNKS: Final = 16
"""When a time series summary has more partly filled chunks than this, they are rebuilt as larger chunks."""
REQUEST_STEPS: Final = 3
"""How many summary chunks are built while a time series request waits. The rest are built in the background."""
ALONE_STREAMS: Final = 3
"""Once this many streams have needed summaries within `ALONE_S`, those of further streams are built together.

Streams share pages, so reading a few streams one by one already reads as much as the whole file.
"""
ALONE_S: Final = 300
WAITING_SERIES: Final = 256
BUSY_PAUSE: Final = 4
"""While appends arrive, the summary builder sleeps after each step for the step's duration times this factor."""

_BUILDING: Final = "building the summaries of a series"
_log = logging.getLogger(__name__)


class WorkerReader(Reader, Protocol):
    """A reader that can also run a query on a thread of the caller's choice."""

    async def run_briefly(
        self,
        worker: Submits,
        budget_ms: int | None,
        query: Callable[[Any, *Ts], T],
        *arguments: *Ts,
        min_timeout_ms: int = 0,
    ) -> T:
        """Like `run`, but on a thread of `worker`."""


class _SummariesFullError(Exception):
    """The cache of time series summaries is full, and nothing can be evicted because all of it is in use."""


class _Job(NamedTuple):
    """One step of a series. `key` returns the cache key of a query, and `neighbours` is passed to `companions`."""

    view: ScanView
    query: SeriesQuery
    key: Callable[[SeriesQuery], bytes]
    neighbours: bool
    timeout_ms: int


class StoreCache:
    """One store's use of the node's file of summaries. Implements `shoal.store.series.scans.Cache`.

    Only the single thread of `worker` uses `db`.
    """

    def __init__(self, db: SummariesDb, worker: Worker, readers: WorkerReader) -> None:
        self._db = db
        self._worker = worker
        self._readers = readers
        self._jobs: dict[str, asyncio.Task[None]] = {}
        self._is_closed = False

    async def run(
        self, query: Callable[[Any, SummariesDb, *Ts], T], *arguments: *Ts, min_timeout_ms: int = 0
    ) -> T:
        """Run `query` on the file's thread, with a connection to the store, the file and `arguments`."""
        return await self._readers.run_briefly(
            self._worker, None, query, self._db, *arguments, min_timeout_ms=min_timeout_ms
        )

    def start(self, job: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` in the background until it ends or the store is closed, unless `job` is running already."""
        if not self._is_closed and (job not in self._jobs or self._jobs[job].done()):
            self._jobs[job] = asyncio.create_task(work())

    async def wait(self, job: str) -> None:
        """Wait until `job` is not running."""
        if job in self._jobs:
            await asyncio.wait([self._jobs[job]])  # Unlike `await`, this does not pass on a cancellation.

    def close(self) -> None:
        """Stop all work in the background."""
        self._is_closed = True
        for task in self._jobs.values():
            task.cancel()


class StoreSummaries:
    """The precomputed summaries that speed up one store's time series queries.

    Implements `shoal.store.series.scans.Summaries`. `history` returns the store's history id, which changes on a
    restore. `head` returns the position of the store's last event.
    """

    def __init__(
        self,
        cache: StoreCache,
        readers: Reader,
        *,
        history: Callable[[], str],
        head: Callable[[], int],
        timeout_ms: int,
        failures: Failures,
    ) -> None:
        self._failures = failures
        self._cache = cache
        self._readers = readers
        self._history = history
        self._head = head
        self._timeout_ms = timeout_ms
        self._waiting: dict[bytes, tuple[Callable[[], ScanView], SeriesQuery]] = {}
        self._completed: deque[bytes] = deque(maxlen=WAITING_SERIES)
        """The latest series whose summaries the background has completed."""
        self._built_at: dict[str, float] = {}
        """When a chunk was last built for each of the latest few streams (see `ALONE_STREAMS`)."""
        self._logged_full = False

    async def series(
        self,
        view: Callable[[], ScanView],
        query: SeriesQuery,
        turn: Callable[[], AbstractAsyncContextManager[None]],
    ) -> Series | None:
        """Compute the exact time series from the cached summaries of its events. Each step runs within a `turn`.

        Returns None if the query is small enough to read the events directly, or if the summaries are still incomplete.
        """
        async with turn():
            first_view = view()
            # `base` is the last position that is read from SQLite. Only the events up to there get summaries.
            if not first_view.base or not await self._readers.run(
                is_large, first_view, query, min_timeout_ms=SERIES_STEP_MS
            ):
                return None
        steps_left = REQUEST_STEPS
        deadline = time.monotonic() + self._timeout_ms / 1_000
        key = _key(self._history(), first_view.scope, query)
        # After a timeout, the caller approximates the series from a sample of its events. If the summaries are complete
        # already, no later request would be quicker, so this one gets more time to give the exact result.
        min_timeout_ms = SERIES_STEP_MS if key in self._completed else 0
        while steps_left:
            async with turn():
                # After the store's timeout, a request works for its own stream only.
                neighbours = self._is_one_of_many(query) and time.monotonic() < deadline
                # A step that includes neighbouring streams is limited by the deadline, and does not count.
                steps_left -= not neighbours
                try:
                    series = await self._step(view(), query, min_timeout_ms, neighbours=neighbours)
                    if series is not None:
                        return series
                except _SummariesFullError:
                    return None
                except SummariesLostError:
                    # The cache was discarded. From now on every step counts, so that repeated failures end the loop.
                    deadline = 0
                except Timeout:
                    break
        if len(self._waiting) < WAITING_SERIES:
            self._waiting[key] = view, query
            self._cache.start(_BUILDING, self._build)
        return None

    def _is_one_of_many(self, query: SeriesQuery) -> bool:
        since = time.monotonic() - ALONE_S
        others = sum(at > since for name, at in self._built_at.items() if name != query.stream_id)
        return query.stream_id is not None and others >= ALONE_STREAMS

    async def wait_built(self) -> None:
        """Wait until the summaries that are being built are complete, or their build has stopped."""
        await self._cache.wait(_BUILDING)

    async def _build(self) -> None:
        """Build the summaries of the waiting series in round-robin steps, so that no series starves the others."""
        while self._waiting:
            key = next(iter(self._waiting))
            view, query = self._waiting.pop(key)
            try:
                began = time.monotonic()
                head = self._head()
                neighbours = self._is_one_of_many(query)
                # `outline` is the cheapest query that needs the same chunks. Its result is not used.
                if await self._step(view(), query.outline(), SERIES_STEP_MS, neighbours=neighbours) is None:
                    self._waiting.setdefault(key, (view, query))
                else:
                    self._completed.append(key)
                if self._head() != head:
                    await asyncio.sleep(BUSY_PAUSE * (time.monotonic() - began))
            except (_SummariesFullError, SummariesLostError, DatabaseCorrupt):
                continue  # each is reported where it is found
            except Exception as error:  # noqa: BLE001 - the next request for this series tries again
                self._failures.report(_BUILDING, error)

    async def _step(
        self, view: ScanView, query: SeriesQuery, min_timeout_ms: int, *, neighbours: bool
    ) -> Series | None:
        """Run one step of a time series query on the worker thread.

        Each step reads the store as of its `view`. Steps with older views run first, so no cached summary is newer than
        `view`.
        """
        timeout_ms = max(self._timeout_ms, min_timeout_ms)
        job = _Job(view, query, partial(_key, self._history(), view.scope), neighbours, timeout_ms)
        try:
            found, has_built = await self._cache.run(_step, job, min_timeout_ms=timeout_ms)
        except _SummariesFullError:
            if not self._logged_full:
                _log.warning(
                    "the summaries of series are full, so further large time series are "
                    "approximated by sampling: request fewer different series"
                )
            self._logged_full = True
            raise
        except DatabaseCorrupt:
            if not neighbours:
                raise
            # The reader has reported the damage. It may be in another stream, so the next step reads this one alone.
            self._built_at.clear()
            return None
        if has_built and query.stream_id is not None:
            self._built_at[query.stream_id] = time.monotonic()
            self._built_at = dict(
                sorted(self._built_at.items(), key=lambda each: each[1])[-ALONE_STREAMS - 1 :]
            )
        if found is not None:
            self._failures.clear(_BUILDING)
        return found


def _key(history: str, scope: Scope, query: SeriesQuery) -> bytes:
    """Return the cache key of a time series.

    The key includes the token's scope, so that a cached summary never includes streams that the token may not read.
    """
    *paths, states, codes = query.fields
    fields = [*(each and interpretations(each) for each in paths), states, codes]
    return sha256(json.dumps([history, query.event_type, query.stream_id, fields, scope]).encode()).digest()


@reads(lambda found, _db, job: of_series(found, job.view, job.query))
def _step(connection: apsw.Connection, db: SummariesDb, job: _Job) -> tuple[Series | None, bool]:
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
    connection: apsw.Connection, db: SummariesDb, job: _Job, series: int, gap: range, end: int
) -> tuple[int, Chunk]:
    """Store the first chunk in a gap of the job's series, and return it with its id. `end` is where its range ends.

    The companions that lack the same positions get their chunks too.
    """
    if not db.evict():
        raise _SummariesFullError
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
    connection: apsw.Connection, db: SummariesDb, job: _Job, query: SeriesQuery
) -> tuple[int, dict[int, Chunk]]:
    """Delete the outdated chunks of a series. Return the id of the series, and its other chunks."""
    view = job.view
    # `Changes` has the number of removed events and the corrections of times, and is saved with each series.
    # `readable_from` is a JSON object with the first readable version of each stream that has had events removed.
    current_changes, readable_from = changes(connection, view, query.stream_id)
    if (cached := db.series(job.key(query), current_changes)) is None:
        raise _SummariesFullError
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
