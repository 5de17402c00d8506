"""Computes long time series from cached summaries (such as minimum, maximum and sum) of groups of events.

Summaries are built on demand, and appends never update them. Each request first deletes the outdated summaries, and
then reads the events that no summary covers. All work runs in short steps on a dedicated thread.

`StoreSummaries` schedules the steps (`summary_steps`) from the event loop. A request waits for a few of them. If they
are not enough, it gets None, and the rest are taken in the background.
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
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import partial
from hashlib import sha256
from typing import Any, Final, Protocol

from shoal.base.jobs import Failures
from shoal.base.timeouts import SERIES_STEP_MS
from shoal.errors import DatabaseCorrupt, Timeout
from shoal.model.series.series import Series, SeriesQuery, interpretations
from shoal.storage.disk.workers import Submits, Worker
from shoal.storage.series.summaries_db import (
    SummariesDb,
    SummariesFullError,
    SummariesLostError,
)
from shoal.store.common.ports import Reader, ScanView, Scope, T, Ts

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
        from shoal.storage.series import series_chunks  # a node whose data nobody charts never needs it

        async with turn():
            first_view = view()
            # `base` is the last position that is read from SQLite. Only the events up to there get summaries.
            if not first_view.base or not await self._readers.run(
                series_chunks.is_large, first_view, query, min_timeout_ms=SERIES_STEP_MS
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
                except SummariesFullError:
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
            except (SummariesFullError, SummariesLostError, DatabaseCorrupt):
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
        from shoal.storage.series import summary_steps

        timeout_ms = max(self._timeout_ms, min_timeout_ms)
        job = summary_steps.Job(
            view, query, partial(_key, self._history(), view.scope), neighbours, timeout_ms
        )
        try:
            found, has_built = await self._cache.run(summary_steps.step, job, min_timeout_ms=timeout_ms)
        except SummariesFullError:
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
