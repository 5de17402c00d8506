"""Sends the batches of an import in the best way that the store and the token allow.

From feature level 9 on, a store takes a batch as it is, and an admin for all streams may add what the original has
removed. Below that level, a batch goes as ordinary appends, each of which may name a stream only once.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final, Literal

from msgspec.structs import replace

from shoal.errors import Forbidden, InvalidRequest, ShoalError
from shoal.model.event_copies import as_new
from shoal.store.api import Store
from shoal.store.common.imports import Batch, Placed, Removals
from shoal.types import ANY_VERSION, AppendedMany, Event, Limits, StreamWrite

_STREAMS_PER_APPEND: Final = Limits().writes_per_append
_OF_EVENT: Final = re.compile(r"/events/(\d+)")
_OF_WRITE: Final = re.compile(r"/writes/(\d+)/(?:stream_id|events/(\d+))")
_stream_of: Final = attrgetter("stream_id")


class Target:
    """The store into which events are imported. Call `probe` first.

    At feature level 1, a store cannot keep the times of events. That is an error if `require_times` is set.
    """

    def __init__(self, store: Store, *, require_times: bool) -> None:
        self.in_flight = False
        """Whether a batch was sent whose result is not known."""
        self.keeps_times = True
        self._store = store
        self._require_times = require_times
        self._takes: Literal["removals", "batches", "appends"] | None = None
        self._skip_known = True

    @property
    def takes_removals(self) -> bool:
        """Whether a batch may have `removals`."""
        return self._takes == "removals"

    @property
    def skips_known(self) -> bool:
        """Whether an append may have `skip_known`, as far as is known."""
        return self._skip_known

    async def probe(self) -> None:
        """Find out what the store takes, unless that is known."""
        if self._takes is not None:
            return
        try:
            try:
                await self._store._import(Batch(removals=Removals()))  # noqa: SLF001 - only for imports
                self._takes = "removals"
            except Forbidden:
                await self._store._import(Batch())  # noqa: SLF001 - only for imports
                self._takes = "batches"
        except InvalidRequest as error:
            if error.pointer != "feature_level":
                raise
            self._takes = "appends"

    def fitting(self, events: Iterable[Event]) -> int:
        """Return how many of the events one request can hold at most."""
        if self._takes != "appends":
            return sys.maxsize
        streams: set[str] = set()
        count = 0
        for stream_id, run in groupby(events, _stream_of):
            if stream_id in streams or len(streams) == _STREAMS_PER_APPEND:
                break
            streams.add(stream_id)
            count += sum(1 for _ in run)
        return count

    async def send(self, batch: Batch) -> Placed:
        """Store all events of the batch, or none. Raises the errors of an append."""
        self.in_flight = True
        try:
            if self._takes == "appends":
                placed = await self._send_as_append(batch)
            else:
                placed = await self._store._import(batch)  # noqa: SLF001 - only for imports
        except ShoalError as error:
            self.in_flight = error.outcome == "unknown"
            raise
        self.in_flight = False
        return placed

    def culprit(self, events: Sequence[Event], error: InvalidRequest) -> int | None:
        """Return the index of the event for which `send` has raised `error`, if that concerns a single one."""
        if found := _OF_WRITE.match(error.pointer):
            return sum(map(len, _runs(events)[: int(found[1])])) + int(found[2] or 0)
        return int(found[1]) if (found := _OF_EVENT.match(error.pointer)) else None

    async def _send_as_append(self, batch: Batch) -> Placed:
        runs = _runs(batch.events)
        result = exact = await self._append(batch, runs)
        if result.skipped and not result.duplicate:
            # Such a result does not say where the known events are. That of a repeat does, and it stores nothing.
            exact = await self._append(batch, runs)
        versions: list[int] = []
        known: list[int] = []
        for run, first, again in zip(runs, result.results, exact.results, strict=True):
            known += range(len(versions), len(versions) + (len(run) if result.duplicate else first.skipped))
            # Only the two ends are known. Other events can lie between them only if these are known events.
            shift = again.first_version - run[0].version
            versions += [*(event.version + shift for event in run[:-1]), again.version]
        return Placed(versions, known, result.position)

    async def _append(self, batch: Batch, runs: list[list[Event]]) -> AppendedMany:
        writes = [
            StreamWrite(
                run[0].stream_id,
                batch.expected_versions.get(run[0].stream_id, ANY_VERSION),
                [
                    as_new(each) if self.keeps_times else replace(as_new(each), occurred_at=None)
                    for each in run
                ],
                batch.reuse_ids.get(run[0].stream_id),
            )
            for run in runs
        ]
        try:
            return await self._store.streams.append_many(writes, skip_known=self._skip_known)
        except InvalidRequest as error:
            # The node is too old for an option, or its feature level is too low. The append is repeated without it.
            if self._skip_known and error.pointer == "skip_known":
                self._skip_known = False
            elif self.keeps_times and not self._require_times and error.pointer.endswith("occurred_at"):
                self.keeps_times = False
            else:
                raise
        return await self._append(batch, runs)


def _runs(events: Sequence[Event]) -> list[list[Event]]:
    return [[*run] for _, run in groupby(events, _stream_of)]
