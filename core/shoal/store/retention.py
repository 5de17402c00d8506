"""Removes old events automatically. Every few seconds, the leader evaluates the policies and proposes removals."""

from __future__ import annotations

import asyncio
import builtins
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import astuple

from shoal.errors import DatabaseCorrupt, ShoalError, StreamNotFound, StreamTombstoned
from shoal.model.encoding.names import check_subscription_name
from shoal.model.machine.commands import RemoveRetention, retention_command
from shoal.model.machine.feature_levels import CUTS, require_level
from shoal.model.machine.retention_policies import (
    archives_of,
    check_policy,
    end_limited_by_snapshot,
    policy_named,
    with_archive,
    with_conflicts,
)
from shoal.model.time.steady_time import waiting_reason
from shoal.model.time.timestamps import EARLIEST_US, Exact
from shoal.store.api import Retention
from shoal.store.common.archives import ArchiveUnavailable
from shoal.store.common.arguments import plain_arguments
from shoal.store.common.pages import first_survivor
from shoal.store.common.ports import Surplus
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.retention_due import may_be_due
from shoal.store.streams.retention_holds import backlogs
from shoal.store.streams.scavenging import first_retained, require_archive
from shoal.store.streams.stream_reads import live_head
from shoal.store.streams.streams import LocalStreams
from shoal.types import RetentionPlan, RetentionPolicy, StreamInfo

INTERVAL_S: Final = 10.0
PAUSE_FACTOR: Final = 20
"""The pause after an evaluation of the policies is at least this many times as long as the evaluation took."""
PAUSE_MAX_S: Final = 600.0
"""The longest pause between retention runs. Without this cap, one slow run could cause a pause of hours."""
MIN_EVENTS: Final = 1_000
MIN_FRACTION: Final = 16
"""To save disk writes, events are removed only once MIN_EVENTS, or 1/MIN_FRACTION of the stream, can go."""

HELD_S: Final = 600.0
"""If a subscription still needs a stream's old events, retention skips that stream for this many seconds."""

NOTES_MAX: Final = 10
"""The most streams that get their own note in a `RetentionPlan` because their old events cannot be removed."""

_log = logging.getLogger("shoal.store")


def _least_of(events: int) -> int:
    """Return how many events must be due in a stream of this size, to be worth a removal."""
    return max(1, min(MIN_EVENTS, -(-events // MIN_FRACTION)))


class _Found(NamedTuple):
    """The events that a retention policy would remove from one stream.

    `recent` is the version of the first event that is not too old to keep.
    """

    stream_id: str
    surplus: Surplus
    recent: int


@plain_arguments(Retention)
class LocalRetention(Retention):
    """The retention policies of a store in this process, and the timer that enforces them."""

    def __init__(self, context: StoreContext, streams: LocalStreams) -> None:
        self._context = context
        self._streams = streams
        self._loop = context.loop
        self._evaluation: asyncio.Task[None] | None = None
        self._took_s = 0.0
        self._held: dict[str, float] = {}
        self._logged_wait: bool | None = None
        """Whether the clock was synchronised when `_log_wait` last logged a message.

        None while retention is not waiting for a reliable clock.
        """
        self._timer = self._loop.call_later(INTERVAL_S, self._poll)

    async def set(
        self,
        pattern: str,
        *,
        name: str | None = None,
        max_age_ms: int | None = None,
        max_count: int | None = None,
        max_bytes: int | None = None,
        archive: str | None = None,
    ) -> RetentionPlan:
        context = self._context
        named = pattern if name is None else name
        policy = check_policy(
            with_archive(RetentionPolicy(named, pattern, max_age_ms, max_count, max_bytes), archive),
            context.limits,
        )
        require_level(context.leadership.feature_level, CUTS, "retention")
        if archive is not None:
            require_archive(context, archive, everywhere=True)
        # The removal begins as soon as the policy is stored, so a later plan could miss what is already gone.
        await context.read_barrier(None)
        plan = await self._plan(policy)
        await context.submit(retention_command(context.name, policy), policy.name, 0)
        return plan

    async def get(self, name: str) -> RetentionPlan:
        check_subscription_name(name, self._context.limits)
        return await self._plan(policy_named(await self.list(), name))

    async def list(self) -> builtins.list[RetentionPolicy]:
        await self._context.read_barrier(None)
        return [*self._context.memory.state.policies]

    async def remove(self, name: str) -> None:
        check_subscription_name(name, self._context.limits)
        await self._context.submit(RemoveRetention(self._context.name, name), name, 0)

    async def _plan(self, policy: RetentionPolicy) -> RetentionPlan:
        clock, before_us = self._context.clock_state(), self._before_us(policy)
        streams = events = size = blocked = 0
        reason = None if policy.max_age_ms is None else waiting_reason(clock)
        notes = [] if reason is None else [reason]
        archives = set() if policy.archive is None else {policy.archive}
        policies = [
            policy,
            *(each for each in self._context.memory.state.policies if each.name != policy.name),
        ]
        async for found in self._surpluses(policy, before_us):
            archives |= archives_of(policies, found.stream_id)
            streams += found.surplus.end > found.surplus.first
            events += found.surplus.end - found.surplus.first
            size += found.surplus.bytes
            with suppress(StreamNotFound, StreamTombstoned):  # the stream was deleted meanwhile
                if before_us is not None and (reason := await self._why_kept(found, before_us)):
                    blocked += 1
                    if blocked <= NOTES_MAX:
                        notes.append(f"old events of {found.stream_id!r} stay because {reason}")
        if blocked > NOTES_MAX:
            notes.append(
                f"{blocked - NOTES_MAX:,} more streams also have old events that cannot be removed yet"
            )
        notes += filter(None, [await self._context.archives.problem(name) for name in sorted(archives)])
        plan = RetentionPlan(
            *astuple(policy),
            streams=streams,
            events=events,
            bytes=size,
            age_counts=clock.steady_us is not None,
            notes=notes,
        )
        return with_conflicts(plan, policies)

    async def _why_kept(self, found: _Found, before_us: int) -> str | None:
        """Return the reason why a stream's expired events cannot be removed, or None."""
        stream_id, (first, end, last, _), recent = found
        if (old_end := min(end, recent)) > first:
            unsettled = await backlogs(self._context, stream_id, first, old_end)
            if names := sorted(repr(each.subscription) for each in unsettled if each.held < old_end):
                return f"subscriptions have not processed them: {', '.join(names)}"
        if end < recent:
            return "its latest snapshot does not cover them: save a newer snapshot with `shoal snapshot save`"
        if end < last:
            until = Exact(before_us - 1)
            later = await first_survivor(
                lambda count: self._streams.read(stream_id, end + 1, count, until=until, consistency="local")
            )
            if later is not None and later.version < last:
                event = await self._streams.read_event(stream_id, end, consistency="local")
                return (
                    f"they come after version {end}, which is dated {event.clock_time}. To remove that "
                    "event together with the expired events, use `shoal scavenge --before-version`"
                )
        return None

    def _before_us(self, policy: RetentionPolicy) -> int | None:
        """Return the time before which events have expired. None if there is no age limit or no reliable clock."""
        now_us = self._context.steady_us()
        if policy.max_age_ms is None or now_us is None:
            return None
        return max(EARLIEST_US + 1, now_us - policy.max_age_ms * 1_000)

    async def _surpluses(
        self, policy: RetentionPolicy, before_us: int | None, *, skip_damaged: bool = False
    ) -> AsyncIterator[_Found]:
        """Yield the events that the policy would remove from each matching stream."""
        page_streams = self._context.limits.page_events
        async for stream in self._streams.matching(policy.pattern, None, page_streams, "local"):
            try:
                found = await self._surplus(policy, stream, before_us)
            except (StreamNotFound, StreamTombstoned):  # the stream was deleted meanwhile
                continue
            except DatabaseCorrupt:
                if skip_damaged:
                    continue
                raise
            yield found

    async def _surplus(self, policy: RetentionPolicy, stream: StreamInfo, before_us: int | None) -> _Found:
        """Return the events that the policy would remove from a stream. Raises StreamNotFound, StreamTombstoned."""
        context, stream_id, last = self._context, stream.stream_id, stream.version
        end = recent = 0
        if before_us is not None:
            head = await live_head(context, stream_id)
            since = await first_retained(context, stream_id, head, before_us)
            end = recent = last if since is None else min(last, since)
        if policy.max_count is not None:
            end = max(end, last + 1 - policy.max_count)
        if end > 0 and end > (first := (await live_head(context, stream_id)).visible_from):
            latest = await context.read_applied(context.queries.covering_snapshot, stream_id, last)
            end = end_limited_by_snapshot(latest, first, end, last)
        surplus = await context.read_applied(
            context.queries.surplus, stream_id, None, None, policy.max_bytes, end
        )
        return _Found(stream_id, surplus, recent)

    # -- automatic removal -----------------------------------------------------------------------

    def _poll(self) -> None:
        context = self._context
        # Every node samples its clock, so that it already knows whether the clock is reliable if it becomes leader.
        context.steady_us()
        if not (context.is_open and context.leadership.serves and context.memory.state.policies):
            self._timer = self._loop.call_later(INTERVAL_S, self._poll)
            return
        self._evaluation = self._loop.create_task(self.enforce())
        self._evaluation.add_done_callback(self._on_evaluated)

    def _log_wait(self) -> None:
        """Log why the clock is not yet trusted for removing events by age. An unchanged reason is not repeated."""
        context = self._context
        clock = context.clock_state()
        reason = waiting_reason(clock)
        if reason is None or all(policy.max_age_ms is None for policy in context.memory.state.policies):
            self._logged_wait = None
        elif (synchronised := clock.reading.quality == "ntp") != self._logged_wait:
            self._logged_wait = synchronised
            _log.log(logging.INFO if synchronised else logging.WARNING, "store %s: %s", context.name, reason)

    def _on_evaluated(self, task: asyncio.Task[None]) -> None:
        """Schedule the next evaluation, and log the error if the evaluation that just ended has failed."""
        self._evaluation = None
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            if not isinstance(error, ShoalError):
                _log.error("retention of store %s failed", self._context.name, exc_info=error)
            elif not error.retryable:
                _log.warning("retention of store %s: %s", self._context.name, error)
        pause_s = max(INTERVAL_S, min(PAUSE_MAX_S, PAUSE_FACTOR * self._took_s))
        self._timer = self._loop.call_later(pause_s, self._poll)

    async def enforce(self) -> None:
        """Enforce the policies. Events that a subscription still needs are removed only if the disk is full."""
        self._log_wait()
        began = self._loop.time()
        if not await self._remove_surplus(force=False) and self._context.sequencer.disk_full is not None:
            await self._remove_surplus(force=True)
        self._took_s = self._loop.time() - began

    async def _remove_surplus(self, *, force: bool) -> int:
        """Remove the events that are beyond a policy's limits, and return how many were removed."""
        removed, now_s = 0, self._loop.time()
        self._held = {stream_id: until_s for stream_id, until_s in self._held.items() if until_s > now_s}
        failed: set[str] = set()
        for policy in self._context.memory.state.policies:
            if self._context.sequencer.disk_full is None and not await may_be_due(
                self._context, policy, self._before_us(policy), _least_of, set(self._held)
            ):
                continue
            async for stream_id, found, _ in self._surpluses(
                policy, self._before_us(policy), skip_damaged=True
            ):
                events = found.end - found.first
                is_worthwhile = events >= _least_of(found.version + 1 - found.first)
                if not events or not is_worthwhile or (stream_id in self._held and not force):
                    continue
                if failed & archives_of(self._context.memory.state.policies, stream_id):
                    continue
                try:
                    done = await self._streams.scavenge(
                        stream_id, before_version=found.end, require_snapshot=False, force=force
                    )
                except (StreamNotFound, StreamTombstoned):  # the stream was deleted meanwhile
                    continue
                except DatabaseCorrupt:  # the health report shows the damage, and other streams may be intact
                    continue
                except ArchiveUnavailable as error:
                    # The health report shows the error. Carry on with the streams that do not use this archive.
                    failed.add(error.facts["archive"])
                else:
                    removed += done.events
                    if done.held_by:
                        self._held[stream_id] = now_s + HELD_S
        return removed

    def stop_timer(self) -> None:
        """Cancel the next automatic call of `enforce`."""
        self._timer.cancel()

    async def close(self) -> None:
        """Stop the automatic removal."""
        self.stop_timer()
        if self._evaluation is not None:
            self._evaluation.cancel()
            await asyncio.wait([self._evaluation])
