"""Summarises the board's readings for each minute, and appends the summaries to `board-<node>-minutes`.

Also saves snapshots, so that old readings can be removed. Summaries are computed from the stored readings, so a restart
of the agent neither skips nor repeats a minute.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from shoal.errors import (
    BeginningRemoved,
    EventDeleted,
    EventsLost,
    Forbidden,
    InvalidRequest,
    NotFound,
    OtherHistory,
    ShoalError,
    StreamNotFound,
    StreamTombstoned,
    Unauthorized,
    Unavailable,
)
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NewEvent
from shoal_device.minutes import Minutes, through_version
from shoal_device.retention import KEPT_BYTES, DefaultRetention

POLL_S: Final = 60.0
PAUSE_S: Final = 1.0
"""The pause between pages of a backlog, which leaves a small board time for other work."""
PAGE_EVENTS: Final = 1_000
READINGS_PER_SNAPSHOT: Final = 3_600
SUMMARIES_PER_SNAPSHOT: Final = 1_440

REFUSED: Final = (InvalidRequest, Unauthorized, Forbidden, NotFound, StreamTombstoned)
"""Errors that retrying cannot fix. After one, the board still records readings but stops summarising them."""


def minutes_stream(stream_id: str) -> str:
    """The id of the stream with the summaries of a board's readings."""
    return f"{stream_id}-minutes"


class PeriodicSnapshots:
    """Saves a snapshot of a stream at intervals of `every` events, so that older events can be removed."""

    def __init__(self, store: Store, stream_id: str, every: int) -> None:
        self._store = store
        self._stream_id = stream_id
        self._every = every
        self._last: int | None = None

    async def advance(self, version: int) -> None:
        """Save the periodic snapshots that are due up to `version`.

        If events needed to compute a snapshot are removed, lost or cannot be added up, skip ahead to `version`.
        """
        if self._last is None:
            self._last = await self._find()
        while version - self._last >= self._every:
            at = self._last + self._every
            try:
                folded = await self._store.aggregate(self._stream_id, at=at, finalize=False)
            except (BeginningRemoved, EventsLost, InvalidRequest):
                self._last = version
                return
            await self._store.snapshots.save(self._stream_id, at, folded.state)
            self._last = at

    async def _find(self) -> int:
        """Return the version of the stream's latest snapshot, or the first event's version minus 1 if it has none."""
        try:
            return (await self._store.snapshots.load(self._stream_id)).version
        except NotFound:
            (first,) = await self._store.streams.read(self._stream_id, 0, 1)
            return first.version - 1


class Summaries:
    """Polls the stream `stream_id` once a minute, and appends per-minute summaries of its readings."""

    def __init__(
        self,
        store: Store,
        stream_id: str,
        *,
        sleep: Callable[[float], Awaitable[None]],
        report: Callable[[str], None],
        kept_bytes: int = KEPT_BYTES,
    ) -> None:
        self._store = store
        self._readings_id = stream_id
        self._minutes_id = minutes_stream(stream_id)
        self._sleep = sleep
        self._report = report
        self._failing = False
        self._retention = DefaultRetention(store, (stream_id, self._minutes_id), report, kept_bytes)
        self._reset()

    def _reset(self) -> None:
        """Discard the in-memory state. The next poll resumes after the last stored one-minute summary of readings."""
        self._next: int | None = None
        """The version of the next reading to summarise, or None until `_resume` has found it."""
        self._minutes = Minutes(self._readings_id)
        self._readings_saved = PeriodicSnapshots(self._store, self._readings_id, READINGS_PER_SNAPSHOT)
        self._minutes_saved = PeriodicSnapshots(self._store, self._minutes_id, SUMMARIES_PER_SNAPSHOT)

    async def run(self) -> None:
        """Append per-minute summaries, until cancelled or until the store refuses a call permanently.

        Raises OtherHistory, after which only a new connection can continue.
        """
        while True:
            more = False
            try:
                more = await self.poll()
            except OtherHistory:
                raise
            except REFUSED as error:
                self._report(f"per-minute summaries have stopped: {error}")
                return
            except ShoalError as error:
                # Do not report Unavailable here: the task that appends the readings already does.
                if not (self._failing or isinstance(error, Unavailable)):
                    self._report(f"per-minute summaries are delayed: {error}")
                    self._failing = True
                self._reset()
            else:
                self._failing = False
            await self._sleep(PAUSE_S if more else POLL_S)

    async def poll(self) -> bool:
        """Summarise the next page of readings, and return whether to poll again for more.

        The result is True if more readings follow, or if the stream does not exist yet. The default retention policy is
        set only after the last page. Otherwise it could remove readings that have not been summarised.
        """
        if self._next is None:
            self._next = await self._resume()
        try:
            page = await self._store.streams.read_page(self._readings_id, self._next, PAGE_EVENTS)
        except StreamNotFound:  # the first reading is not stored yet, or all readings were deleted
            return True
        summaries = [summary for event in page.events if (summary := self._minutes.add(event)) is not None]
        if page.events:
            self._next = page.events[-1].version + 1
        if summaries:
            version = await self._append(summaries)
            await self._readings_saved.advance(summaries[-1].data["through_version"])
            if version is not None:
                await self._minutes_saved.advance(version)
        if page.next is None:
            await self._retention.ensure()
        return page.next is not None

    async def _resume(self) -> int:
        """Return the version of the first reading that is not yet included in a per-minute summary."""
        try:
            latest = await self._store.streams.read(self._minutes_id, None, 100, "backward")
        except StreamNotFound:
            return 0
        covered = (through_version(event) for event in latest)
        return next((version + 1 for version in covered if version is not None), 0)

    async def _append(self, summaries: Sequence[NewEvent]) -> int | None:
        """Append the summary events, and return the stream's new version.

        A summary is skipped if it was already stored once and has since been deleted. Returns None if all are skipped.
        """
        try:
            return await self._store.streams.append(self._minutes_id, ANY_VERSION, summaries)
        except EventDeleted:
            if len(summaries) == 1:
                return None
        # One deleted summary makes the store refuse the whole batch, so send them one by one.
        versions = [await self._append([summary]) for summary in summaries]
        return max((version for version in versions if version is not None), default=None)
