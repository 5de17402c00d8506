"""Scavenges many streams in the order of their ids, in batches, and says where a call with a limit has ended."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

from shoal.errors import InvalidRequest, ShoalError, StreamNotFound, StreamTombstoned
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams import removals, scavenging
from shoal.store.streams.removal_batch import RemovalBatch
from shoal.types import Scavenged, ScavengedStreams

Remove = Callable[[RemovalBatch, str, int | None], Awaitable[Scavenged]]
"""Adds a stream's removal of at most so many events to a batch, and returns its expected result."""


async def scavenge_each(
    context: StoreContext, stream_ids: AsyncIterator[str], remove: Remove, how: scavenging.Options
) -> ScavengedStreams:
    """Call `remove` for each stream, until the limit in `how` is reached."""
    results = _Results()
    deadline_ms = context.now_ms() + scavenging.BATCHES_MS
    following = None
    events = visited = 0
    batch = await RemovalBatch.begin(context)
    with scavenging.unknown_outcome_if(lambda: bool(results.done) and not how.dry_run):
        try:
            async for stream_id in stream_ids:
                # A call with a limit also ends after enough archived streams or time, but visits at least one.
                slow = how.archive is not None and len(results.done) == removals.ARCHIVED_STREAMS_AT_ONCE
                slow |= visited > 0 and context.now_ms() > deadline_ms
                if how.limit is not None and (
                    events >= how.limit or visited == removals.STREAMS_AT_ONCE or slow
                ):
                    following = stream_id
                    break
                visited += 1
                if batch.is_full:
                    await results.finish(batch)
                    batch = await RemovalBatch.begin(context)
                try:
                    expected = await remove(
                        batch, stream_id, None if how.limit is None else how.limit - events
                    )
                except ShoalError as error:
                    if not results.passes_over(stream_id, error):
                        raise
                    continue
                results.put(expected)
                events += expected.events + expected.roll_ups
                if expected.left:
                    following = stream_id
                    break
        except ShoalError:
            # The streams before the failed one may be archived or reported already.
            await results.finish(batch)
            raise
        await results.finish(batch)
    done = [*results.done.values()]
    # If the limit has stopped the removal within a stream, the next call begins with the same one.
    following = next((each.stream_id for each in done if each.left), following)
    return ScavengedStreams(done, sorted(results.uncovered), following)


class _Results:
    """The results so far. Those of an unfinished batch are the expected ones."""

    def __init__(self) -> None:
        self.done: dict[str, Scavenged] = {}
        self.uncovered: list[str] = []

    def put(self, result: Scavenged) -> None:
        """Keep a result, unless it has nothing to report."""
        if result.events or result.roll_ups or result.held_by:
            self.done[result.stream_id] = result
        else:
            self.done.pop(result.stream_id, None)

    def passes_over(self, stream_id: str, error: ShoalError) -> bool:
        """Note that a stream's removal has failed, and return whether the call can continue."""
        self.done.pop(stream_id, None)
        if isinstance(error, InvalidRequest) and error.pointer == "require_snapshot":
            self.uncovered.append(stream_id)
            return True
        return isinstance(error, StreamNotFound | StreamTombstoned)  # it was deleted during the call

    async def finish(self, batch: RemovalBatch) -> None:
        """Finish a batch, and replace its expected results. Raises the first error that ends the call."""
        results, errors = await batch.finish()
        for result in results:
            self.put(result)
        if fatal := [error for stream_id, error in errors.items() if not self.passes_over(stream_id, error)]:
            # The errors of a batch can differ, if only some of its cuts have got into the log in time.
            raise max(fatal, key=lambda error: error.outcome == "unknown")
