"""Scavenging removes a stream's oldest events. This module finds them, measures them and submits the commands.

`remove_before` narrows the range first. `wanted` is the version before which the caller wants events gone, `end` is
what the subscriptions allow, and `stop` is what the call's limit allows. `_Removal` then takes these steps for each
batch:

1. It computes the roll-ups, if a policy asks for them.
2. It writes the events to the stream's archives.
3. It *announces* the loss, which records the events that subscriptions will never get.
4. It submits the *cut*, the command that removes the events and stores their roll-ups.

So no event goes before it is archived. The removal as a whole is not atomic: after an error, earlier batches stay
removed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import filterfalse
from typing import Final, NamedTuple

from shoal.errors import DatabaseCorrupt, DiskFull, ShoalError, StreamNotFound, Unavailable
from shoal.model.lost import is_lost
from shoal.model.machine.commands import CutSkippingRollUps, CutStream
from shoal.model.machine.feature_levels import ARCHIVES, require_level
from shoal.model.machine.head import Head
from shoal.model.machine.removed_positions import merge_removed
from shoal.model.machine.retention_policies import archives_of
from shoal.model.machine.roll_ups import RollUpsOutdated, roll_up_ms_of, rows_bytes
from shoal.model.rows import VERSION
from shoal.model.series.roll_ups_merge import Merged
from shoal.model.time.timestamps import Span
from shoal.store.common.archives import Archived
from shoal.store.common.copying import copying
from shoal.store.common.ports import Bounds, Removable
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.retention_holds import SCAN_LIMIT, backlogs
from shoal.store.reads.stream_reads import live_head, read_page
from shoal.store.series import rolling_up
from shoal.store.series.roll_up_reports import LEFT_OUT, SKIPPED, RollUpReports, left_out_note
from shoal.store.series.rolling_up import NAMES_BYTES
from shoal.store.streams.losses import Losses
from shoal.store.streams.removals import first_recent, require_cover
from shoal.types import RetentionPolicy, Scavenged

ARCHIVED_EVENTS: Final = 10_000
ARCHIVED_BYTES: Final = 2 * 1024 * 1024
"""The maximum size of a batch of events that is archived and then removed. This limit bounds memory use."""
BATCHES_MS: Final = 1_500
"""How long a request with a `limit` keeps starting streams, and how long each stream keeps starting batches."""


async def first_retained(context: StoreContext, stream_id: str, head: Head, before_us: int) -> int | None:
    """Return the version of the stream's first event that happened at or after `before_us`, or None.

    A lost event counts as having happened with the next event that survived, so its placeholder stays as long.
    """
    count = 1
    # `gap` has the versions of the latest run of consecutive placeholders. That run is retained too if it ends directly
    # before the first recent event, or at the end of the stream.
    gap = range(0)
    at: int | None = head.visible_from
    while at is not None:
        bounds = Bounds(0, context.memory.state.position, "forward", count, context.limits.page_bytes)
        rows, at = await context.read_applied(
            context.queries.stream_rows_within, stream_id, at, head.version, bounds, Span(before_us)
        )
        # The query returns all placeholders, and the events that are dated late enough. `first_recent` checks those
        # again, because an event that is dated after its arrival may count as having happened when it arrived.
        recent_version = first_recent(filterfalse(is_lost, rows), before_us, context.clock_state())
        for version in (row[VERSION] for row in rows if is_lost(row)):
            if recent_version is None or version < recent_version:
                # A placeholder extends the run if it follows directly, and otherwise begins a new one.
                gap = range(gap.start if gap and gap.stop == version else version, version + 1)
        if recent_version is not None:
            return gap.start if gap and gap.stop == recent_version else recent_version
        # Double the page size. It starts at one row, because the first row nearly always qualifies.
        count = min(2 * count, context.limits.page_events)
    return gap.start if gap and gap.stop > head.version else None


async def size_before(context: StoreContext, stream_id: str, head: Head, end: int) -> int:
    """Return the size in bytes of the events before version `end`. A large range is estimated, not scanned."""
    start = head.visible_from
    if end - start <= SCAN_LIMIT:
        part = await context.read_applied(context.queries.removable, stream_id, start, end - 1)
        return part.bytes
    # `surplus` estimates what a policy would remove that keeps this many events, with no limit on age or bytes.
    kept = head.version + 1 - end
    return (await context.read_applied(context.queries.surplus, stream_id, kept, None, None)).bytes


def require_archive(context: StoreContext, name: str, *, everywhere: bool = False) -> None:
    """Check that the feature level supports archives, and that the archive `name` is configured.

    Raises InvalidRequest. With `everywhere`, may also raise Unavailable (see `Archives.require`).
    """
    require_level(context.leadership.feature_level, ARCHIVES, "an archive", pointer="archive")
    context.archives.require(name, everywhere=everywhere)


@contextmanager
def unknown_outcome_if(has_removed: Callable[[], bool]) -> Iterator[None]:
    """Keep an error from saying that nothing was changed, since a client would then repeat the call with its limit."""
    try:
        yield
    except ShoalError as error:
        if has_removed():
            error.outcome = "unknown"
        raise


class Options(NamedTuple):
    """How events are removed, as in `Streams.scavenge`. Its `force` is `ignore_holds` together with `may_skip`."""

    require_snapshot: bool = False
    # A subscription *holds* its unprocessed events for a limited time, which protects them from removal.
    ignore_holds: bool = False
    # This lets events go even if their roll-ups cannot be written.
    may_skip: bool = False
    limit: int | None = None
    dry_run: bool = False
    archive: str | None = None
    policy: RetentionPolicy | None = None
    """The policy that asks for the removal. Once it is changed or removed, no further batch goes."""


async def remove_before(
    context: StoreContext,
    reports: RollUpReports,
    stream_id: str,
    head: Head,
    wanted: int,
    how: Options,
    *,
    losses: Losses,
) -> Scavenged:
    """Remove a stream's events before version `wanted`, as far as its subscriptions and the limit allow."""
    first = head.visible_from
    # Each backlog is of a subscription that has not processed all of these events. `held` is the first version that the
    # subscription still holds.
    unsettled = [] if wanted == first else await backlogs(context, stream_id, first, wanted)
    holding = [] if how.ignore_holds else [each for each in unsettled if each.held < wanted]
    end = min([wanted, *(each.held for each in holding)])
    if how.require_snapshot and end > first:
        snapshot = await context.read_applied(context.queries.covering_snapshot, stream_id, head.version)
        require_cover(stream_id, snapshot, end)
    stop = end if how.limit is None else min(end, first + how.limit)
    archives = sorted(
        archives_of(context.memory.state.policies, stream_id).union(filter(None, [how.archive]))
    )
    announce = partial(losses.announce, stream_id, behind={each.subscription for each in unsettled})
    removal = _Removal(
        context, reports, stream_id, head, archives=archives, announce=announce, may_skip=how.may_skip
    )
    if how.dry_run:
        await removal.preview(stop)
    else:
        try:
            with unknown_outcome_if(lambda: removal.first > first):
                await removal.run(stop, how.policy, limited=how.limit is not None)
        finally:
            if how.policy is None and removal.first > first:
                context.log_scavenge(stream_id, f"versions {first} to {removal.first - 1}")
    stop = removal.first
    held_by = sorted(each.subscription for each in holding)
    return Scavenged(
        stream_id,
        stop,
        stop - first,
        removal.bytes,
        end - stop,
        how.dry_run,
        held_by,
        notes=[*removal.notes.values()],
    )


class _Removal:
    """One removal of a stream's oldest events, which first stores them in `archives` and in the stream's roll-ups.

    `announce` records what subscriptions lose with a range of versions. With `may_skip`, events go even if their
    roll-ups cannot be written.
    """

    def __init__(
        self,
        context: StoreContext,
        reports: RollUpReports,
        stream_id: str,
        head: Head,
        *,
        archives: Sequence[str],
        announce: Callable[[int, int], Awaitable[None]],
        may_skip: bool,
    ) -> None:
        self._context = context
        self._reports = reports
        self._stream_id = stream_id
        self._head = head
        self._archives = archives
        self._announce_range = announce
        self._may_skip = may_skip
        self.first = head.visible_from
        """The first version that remains."""
        self.bytes = 0
        """The size of the removed events."""
        self.notes: dict[str, str] = {}
        """What the roll-ups leave out: one sentence for each kind."""
        self._archived = self._announced = self.first
        """The versions below these are in the archives, and recorded as lost to subscriptions."""
        self._step_events = rolling_up.STEP_EVENTS
        """The most events that the next step reads. A step is one command that replaces events by their roll-ups."""
        self._gain_bytes = 0
        """How much more the steps so far have freed than written. On a full disk, a step must leave this positive."""

    async def run(self, end: int, policy: RetentionPolicy | None, *, limited: bool) -> None:
        """Remove the events before version `end`. If `limited` is true, stop early when `BATCHES_MS` has passed.

        Raises ArchiveUnavailable, DatabaseCorrupt and DiskFull.
        """
        context = self._context
        deadline_ms = context.now_ms() + BATCHES_MS
        refusals = 0
        while self.first < end and (policy is None or policy in context.memory.state.policies):
            batch_start = self.first
            try:
                await self._remove_batch(end)
            # Another removal came in between, so continue from where the stream begins now.
            except RollUpsOutdated:
                await context.read_barrier(None)
                self.first = min(end, (await self._current_head()).visible_from)
            refusals = refusals + 1 if self.first == batch_start else 0
            if refusals == rolling_up.ATTEMPTS:
                raise RollUpsOutdated(self._stream_id)
            if limited and not refusals and context.now_ms() > deadline_ms:
                break

    async def preview(self, end: int) -> None:
        """Change nothing, but report as if the events before `end` had been removed. Raises ArchiveUnavailable."""
        context = self._context
        stream_id = self._stream_id
        if end > self.first:
            for name in self._archives:
                await context.archives.check(name)
            if (roll_up_ms := self._roll_up_ms()) is not None:
                try:
                    self._note_left_out(await rolling_up.try_out(context, stream_id, roll_up_ms))
                except DatabaseCorrupt as error:
                    if not self._may_skip:
                        raise
                    self.notes[SKIPPED] = (
                        f"events of {stream_id!r} would be removed without roll-ups ({error.code})"
                    )
        self.first, self.bytes = end, await size_before(context, stream_id, self._head, end)

    def _roll_up_ms(self) -> int | None:
        state = self._context.memory.state
        return roll_up_ms_of(state.policies, state.roll_up_ms, self._stream_id)

    def _note_left_out(self, merged: Merged) -> None:
        if merged.left_out:
            self.notes.setdefault(LEFT_OUT, str(left_out_note(self._stream_id, merged)))

    async def _current_head(self) -> Head:
        head = await live_head(self._context, self._stream_id)
        # A stream that was deleted and created again is not the one that the caller meant.
        if head.recreated_from != self._head.recreated_from:
            raise StreamNotFound(self._stream_id)
        return head

    async def _remove_batch(self, end: int) -> None:
        if (roll_up_ms := self._roll_up_ms()) is None:
            stop = await self._archive_batch(end)
            await self._cut(stop, CutStream)
            return
        stop = min(end, self.first + self._step_events)
        try:
            await self._roll_up(stop, roll_up_ms)
        except (DatabaseCorrupt, DiskFull) as error:
            if not self._may_skip:
                self._reports.blocked(self._stream_id, error)
                raise
            # `_roll_up` may have lowered `_step_events`. Only the events of the failed step go without roll-ups.
            stop = min(stop, self.first + self._step_events)
            await self._archive_all(stop)
            self.notes[SKIPPED] = await self._reports.skipped(self._stream_id, self.first, stop, error)
            await self._cut(stop, CutSkippingRollUps)

    async def _roll_up(self, end: int, roll_up_ms: int) -> None:
        """Replace some of the events before version `end` by their roll-ups, in one command."""
        context = self._context
        stream_id = self._stream_id
        if (head := await self._current_head()).visible_from != self.first:
            raise RollUpsOutdated(stream_id)
        # The merge comes first, so that a stream which cannot be rolled up is not archived and reported in every round.
        step = await rolling_up.prepare(context, stream_id, head, end, roll_up_ms)
        stop = step.command.before_version
        self._step_events = stop - self.first
        if context.sequencer.disk_full is not None and self._gain_bytes + step.gain_bytes <= 0:
            raise DiskFull(
                f"the disk is full, and the roll-ups of {stream_id!r} would take more space than its events free: "
                "remove more events at once, set a longer --roll-up, or skip them with `shoal scavenge --force`"
            )
        await self._archive_all(stop)
        if step.merged.left_out:
            await self._reports.left_out(stream_id, head, step.merged)
            self._note_left_out(step.merged)
        await self._announce(stop)
        await context.submit(step.command, stream_id, step.found.names_bytes + rows_bytes(step.command.rows))
        self._gain_bytes += step.gain_bytes
        # A step may use only some of the events that it reads, so the next one reads at most twice as many as it used.
        self._step_events = min(rolling_up.STEP_EVENTS, 2 * self._step_events)
        self._removed(stop, step.found.bytes)

    async def _archive_batch(self, end: int) -> int:
        """Archive the next events before version `end`, and return the version up to which events may go."""
        if not self._archives:
            return end
        if (start := max(self.first, self._archived)) < end:
            self._archived = await _archive(
                self._context, self._stream_id, self._head, start, end, self._archives
            )
        return min(end, self._archived)

    async def _archive_all(self, end: int) -> None:
        while await self._archive_batch(end) < end:
            pass

    async def _announce(self, end: int) -> None:
        """Record and log, once, what subscriptions lose when the events before version `end` go."""
        if (start := max(self.first, self._announced)) < end:
            await self._announce_range(start, end)
            self._announced = end

    async def _cut(self, end: int, command: type[CutStream]) -> None:
        await self._announce(end)
        self._removed(end, await _remove_range(self._context, self._stream_id, self.first, end, command))

    def _removed(self, end: int, size: int) -> None:
        self.first = end
        self.bytes = self.bytes + size
        self._reports.unblocked(self._stream_id)


async def _archive(
    context: StoreContext, stream_id: str, head: Head, start: int, end: int, names: Sequence[str]
) -> int:
    """Archive one batch of events, starting at version `start` and stopping before version `end`.

    Return the next version to archive.
    """
    for name in names:
        await context.archives.check(name)
    count = min(end - start, ARCHIVED_EVENTS)
    # `copying` makes the read check the events' hashes, so that no altered event gets into an archive.
    with copying():
        page = await read_page(context, stream_id, start, count, ARCHIVED_BYTES, backward=False)
    if (await live_head(context, stream_id)).recreated_from != head.recreated_from:
        # The stream was deleted and recreated during the read, so `page` may hold events of the new stream.
        raise StreamNotFound(stream_id)
    # A concurrent removal may have deleted some or all of the requested events.
    if not (events := [event for event in page.events if event.version < end]):
        if (first := (await live_head(context, stream_id)).visible_from) < end:
            raise Unavailable(f"version {first} of {stream_id!r} could not be read for archiving: try again")
        return end
    for name in names:
        await context.archives.write(
            name, Archived(context.name, context.history(), head.recreated_from, events)
        )
    return events[-1].version + 1


async def _remove_range(
    context: StoreContext, stream_id: str, start: int, end: int, command: type[CutStream]
) -> int:
    """Remove the versions from `start` to `end - 1` with as few commands as possible. Returns their size in bytes."""
    size = 0
    at = start
    width = SCAN_LIMIT
    # This gathers the types and tags for the next command. Its `bytes` stays 0, because `size` counts those.
    collected = Removable()
    while at < end:
        stop = min(end, at + width)
        part: Removable = await context.read_applied(context.queries.removable, stream_id, at, stop - 1)
        # A command lists the types and tags of the events that it removes, so that later append conditions can tell
        # whether they might have matched one. If the names do not fit, try a shorter range.
        if part.names_bytes > NAMES_BYTES and stop - at > 1:
            width = max(1, width // 8)
            continue
        if collected.names_bytes + part.names_bytes > NAMES_BYTES:
            await _cut(context, stream_id, at, collected, command)
            collected = Removable()
        collected = Removable(0, merge_removed((collected.removed, part.removed)))
        size = size + part.bytes
        at = stop
    if start < end:
        await _cut(context, stream_id, end, collected, command)
    return size


async def _cut(
    context: StoreContext, stream_id: str, before_version: int, found: Removable, command: type[CutStream]
) -> None:
    await context.submit(
        command(context.name, stream_id, before_version, found.removed), stream_id, found.names_bytes
    )
