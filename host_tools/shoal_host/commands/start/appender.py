"""Makes one append of `shoal append`, and counts the results of several."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from shoal.errors import EventDeleted
from shoal.store.api import Store, Streams
from shoal.store.transfer.duplicates import Duplicates
from shoal.store.transfer.together import together
from shoal.types import Appended, NewEvent


class Appender:
    """Appends events whose ids may have been used in a stream that has since been deleted.

    Such an append normally raises EventDeleted. If `reuses_ids` is true, the first EventDeleted is handled by allowing
    the ids from that one deletion to be reused. Ids from a different deletion still raise it.
    """

    def __init__(self, *, reuses_ids: bool) -> None:
        self._reuses_ids = reuses_ids
        self._deletion: int | None = None

    async def append(
        self,
        store: Store,
        stream_id: str,
        expected_version: int,
        events: Sequence[NewEvent],
        *,
        skip_known: bool = False,
    ) -> Appended:
        """Call `Streams.append`, and handle EventDeleted.

        If `reuses_ids` is set, retry with permission to reuse the deleted ids. Otherwise add a note that suggests
        --reuse-ids to the error.
        """
        append = partial(store.streams.append, stream_id, expected_version, events, skip_known=skip_known)
        try:
            return await append(reuse_ids=self._deletion)
        except EventDeleted as error:
            if not self._reuses_ids:
                error.add_note("--reuse-ids does that")
            if not self._reuses_ids or self._deletion is not None:
                raise
            self._deletion = error.reuse_ids
        return await append(reuse_ids=self._deletion)


@dataclass
class Tally:
    """Counts what became of the events that were sent."""

    result: Appended | None = None  # the append that reached the highest version of the last stream
    streams: int = 0
    count: int = 0
    duplicates: Duplicates = field(default_factory=Duplicates)
    timeless: int = 0  # duplicates of events that have no `occurred_at`
    misread: int = 0  # duplicates of events that an older release stored with a misparsed time

    async def add(self, streams: Streams, result: Appended, events: Sequence[NewEvent]) -> None:
        """Count the `events` of an append that returned `result`."""
        self.count += len(events)
        self.streams += self.result is None
        # An `Appended` compares as the stream's version. That of a duplicate may be lower than an earlier result.
        if self.result is None or result >= self.result:
            self.result = result
        await self.duplicates.add(streams, result, events)

    async def add_streams(
        self,
        streams: Streams,
        results: Sequence[tuple[Appended, list[NewEvent]]],
        is_whole: Callable[[str], bool],
    ) -> None:
        """Count streams by their results and events. `is_whole` says that nothing was removed from a stream."""
        self.count += sum(len(events) for _, events in results)
        self.streams += len(results)
        await together(
            self.duplicates.add(streams, result, events, is_whole=is_whole(result.stream_id))
            for result, events in results
            if result.duplicate or result.skipped
        )
