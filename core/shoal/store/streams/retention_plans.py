"""Finds out what a retention policy would remove, and why other old events stay. This changes nothing.

A *plan* adds up the surplus (shoal.store.streams.surplus) of a policy's streams. It has *notes* on what keeps old
events, and on what roll-ups would leave out. The latter come from *trials*, which roll up a few events without storing
the result. An `Effort` limits the work.
"""

# Throughout, `before_us` is the time before which events have expired. It is None if the policy has no age limit, or if
# the clock is not trusted (`steady_us`). `NearLimits` preselects the streams, so that a plan need not read them all.

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, suppress
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from shoal.base.amounts import format_duration
from shoal.base.findings import Finding
from shoal.base.text import counted
from shoal.errors import DatabaseCorrupt, StreamNotFound, StreamTombstoned
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.machine.retention_policies import (
    archives_of,
    gives_way,
    governs,
    share_streams,
    with_conflicts,
)
from shoal.model.machine.roll_ups import roll_up_ms_of
from shoal.model.time.steady_time import waiting_reason
from shoal.model.time.timestamps import Microseconds
from shoal.store.common.pages import first_survivor
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.retention_holds import Backlog, backlogs, may_hold
from shoal.store.reads.stream_reads import live_head
from shoal.store.series.roll_up_reports import RollUpReports, blocked_note, left_out_note
from shoal.store.series.rolling_up import try_out
from shoal.store.streams.expiry import was_behind
from shoal.store.streams.held_findings import held, held_by_class, held_by_subscription
from shoal.store.streams.near_limits import NearLimits
from shoal.store.streams.plan_efforts import PREVIEW, Effort
from shoal.store.streams.streams import LocalStreams
from shoal.store.streams.surplus import (
    MIN_EVENTS,
    MIN_FRACTION,
    Found,
    due_at,
    expired_before_us,
    find_surplus,
)
from shoal.types import RetentionPlan, RetentionPolicy, StreamInfo

NOTES_MAX: Final = 10
"""The most streams that get their own note about roll-ups in a `RetentionPlan`."""
SAMPLED_MAX: Final = 100
"""A plan tries out the roll-ups of at most this many streams."""
SEARCHED_MAX: Final = 100_000
"""Among how many events of a stream a plan searches for one that a subscription selects."""

_NAMED_FIRST: Final = "Attend to the streams that are named, and look again"


def _likewise(streams: int, *, at_least: bool) -> str:
    more = f" (likewise in {'at least ' if at_least else ''}{counted(streams - 1, 'more stream')})"
    return more if streams > 1 else ""


class Planned(NamedTuple):
    """A plan, its notes as findings, and what the trials of roll-ups have found in each stream."""

    plan: RetentionPlan
    findings: list[Finding]
    tried: dict[str, Finding]


async def _shared(
    context: StoreContext, one: RetentionPolicy, other: RetentionPolicy, count: int
) -> list[str]:
    """Return the first `count` streams that both policies match."""
    if not share_streams(one.pattern, other.pattern):
        return []
    system = one.pattern.startswith(SYSTEM_PREFIX)
    found = await context.read_applied(
        context.queries.streams, "", one.pattern, None, count, system, other.pattern
    )
    return [each.stream_id for each in found]


class _RollUpNotes:
    """Collects the notes of a plan about roll-ups. The first of `policies` is the planned one.

    If `tried` has what earlier trials found in each stream, no roll-ups are tried out.
    """

    def __init__(
        self,
        context: StoreContext,
        reports: RollUpReports,
        policies: Sequence[RetentionPolicy],
        tried: dict[str, Finding] | None,
    ) -> None:
        self._context = context
        self._reports = reports
        self._policies = policies
        self._intervals = {**context.memory.state.roll_up_ms, policies[0].name: policies[0].roll_up_ms or 0}
        self._notes: list[Finding] = []
        self._other_interval: Finding | None = None
        self._trials = SAMPLED_MAX if tried is None else 0
        self._noted = 0
        self.tried = tried or {}

    async def collect(self) -> list[Finding]:
        """Examine the streams that have reports, and the first of each policy with roll-ups. Return the notes."""
        policy = self._policies[0]
        names = {name for name in (*self._reports.stream_ids(), *self.tried) if governs(policy, name)}
        # Streams with reports may use up no trial, so more are listed. Without trials, one stream of each policy is
        # enough to notice a different interval.
        count = self._trials + len(names) if self._trials else 1
        for other in self._policies:
            if self._intervals.get(other.name):
                names.update(await _shared(self._context, policy, other, count))
        for stream_id in sorted(names):
            with suppress(StreamNotFound, StreamTombstoned):  # the stream was deleted meanwhile
                await self._examine(stream_id)
        more = self._noted - NOTES_MAX
        what = f"the roll-ups of {more:,} more streams also leave out fields or fail"
        rest = self._of_policy("more", what, _NAMED_FIRST) if more > 0 else None
        return [*filter(None, [self._other_interval, *self._notes, rest])]

    async def _examine(self, stream_id: str) -> None:
        """Note what the stream's roll-ups leave out, and why they fail. Raises StreamNotFound, StreamTombstoned."""
        roll_up_ms = roll_up_ms_of(self._policies, self._intervals, stream_id)
        if roll_up_ms is None:
            return
        notes = [*self._reports.notes(stream_id, await live_head(self._context, stream_id))]
        if roll_up_ms != self._policies[0].roll_up_ms and self._other_interval is None:
            what = (
                f"because of another policy, streams such as {stream_id!r} are rolled up in intervals of "
                f"{format_duration(roll_up_ms)}"
            )
            self._other_interval = self._of_policy("interval", what, "Give the policies the same interval")
        if not notes and self._trials:
            self._trials -= 1
            try:
                if (merged := await try_out(self._context, stream_id, roll_up_ms)).left_out:
                    self.tried[stream_id] = left_out_note(stream_id, merged)
            except DatabaseCorrupt as error:
                self.tried[stream_id] = blocked_note(stream_id, error)
        if not notes and stream_id in self.tried:
            notes = [self.tried[stream_id]]
        self._noted += bool(notes)
        if self._noted <= NOTES_MAX:
            self._notes += notes

    def _of_policy(self, subject: str, what: str, remedy: str) -> Finding:
        return Finding("retention-roll-ups", "info", what, remedy, f"{self._policies[0].name}/{subject}")


class Planner:
    """Makes the plans of a store's policies."""

    def __init__(self, context: StoreContext, streams: LocalStreams, near: NearLimits) -> None:
        self._context = context
        self._streams = streams
        self._near = near
        self._loop = context.loop

    async def plan(
        self,
        policy: RetentionPolicy,
        now_us: int | None,
        effort: Effort,
        tried: dict[str, Finding] | None = None,
    ) -> Planned:
        """Find out what the policy would remove now. Roll-ups are tried out unless `tried` is given."""
        clock = self._context.clock_state()
        before_us = expired_before_us(policy, now_us)
        streams = events = size = 0
        # For each reason, the note names the stream with the lowest id, in whatever order the streams were found.
        first_by_reason: dict[str, tuple[str, Finding]] = {}
        counts = Counter[str]()
        clock_problem = None if policy.max_age_ms is None else waiting_reason(clock)
        notes = [] if clock_problem is None else [clock_problem]
        policies = [
            policy,
            *(each for each in self._context.memory.state.policies if each.name != policy.name),
        ]
        at_least = False
        # This has the number and the size of the events that each stream loses in the next round.
        going: dict[str, tuple[int, int]] = {}
        too_few: list[str] = []
        async for found in self._surpluses(policy, before_us, effort):
            if found is None:
                at_least = True
                continue
            first, end, last, surplus_bytes = found.surplus
            streams += end > first
            events += end - first
            size += surplus_bytes
            with suppress(StreamNotFound, StreamTombstoned):  # the stream was deleted meanwhile
                # The holders of the events that a snapshot keeps are named too.
                beyond = max(end, found.recent)
                versions = first, beyond, first + SEARCHED_MAX
                unsettled = (
                    await backlogs(self._context, found.stream_id, *versions) if beyond > first else []
                )
                holding = [each for each in unsettled if each.held < beyond]
                if 0 < end - first < due_at(last + 1 - first):
                    too_few.append(found.stream_id)
                elif (free := min([end, *(each.held for each in holding)]) - first) > 0:
                    going[found.stream_id] = (free, surplus_bytes * free // (end - first))
                for finding in await self._why_kept(policy, found, holding, before_us):
                    named = found.stream_id, finding
                    known = first_by_reason.get(finding.subject, named)
                    first_by_reason[finding.subject] = min(known, named, key=itemgetter(0))
                    counts[finding.subject] += 1
        for subject, (_, finding) in sorted(first_by_reason.items(), key=lambda each: (each[1][0], each[0])):
            notes.append(replace(finding, what=finding.what + _likewise(counts[subject], at_least=at_least)))
        failing = await self._archive_problems(policies) if effort.thorough else {}
        notes += failing.values()
        roll_ups = _RollUpNotes(self._context, self._streams.roll_up_reports, policies, tried)
        notes += await roll_ups.collect()
        subjects = {each.subject for each in notes}
        now = [
            amount
            for stream_id, amount in going.items()
            if f"{stream_id}/blocked" not in subjects
            and not failing.keys() & archives_of(policies, stream_id)
        ]
        plan = RetentionPlan(
            *(policy.name, policy.pattern, policy.max_age_ms, policy.max_count, policy.max_bytes),
            archive=policy.archive,
            roll_up_ms=policy.roll_up_ms,
            streams=streams,
            events=events,
            bytes=size,
            age_counts=clock.steady_us is not None,
            notes=[*map(str, notes)],
            at_least=at_least,
            streams_now=len(now),
            events_now=sum(count for count, _ in now),
            bytes_now=sum(freed for _, freed in now),
            remarks=await self._remarks(policy, before_us, too_few, at_least=at_least)
            if effort.amounts
            else [],
        )
        findings = [each.in_store(self._context.name) for each in notes]
        return Planned(with_conflicts(plan, policies), findings, roll_ups.tried)

    async def _remarks(
        self, policy: RetentionPolicy, before_us: int | None, too_few: Sequence[str], *, at_least: bool
    ) -> list[str]:
        """Return the ordinary reasons why events stay. They are no findings, because nobody has to act on them."""
        context = self._context
        last = await context.read_applied(context.queries.last_beyond, policy, before_us, PREVIEW.streams)
        reasons = (
            (
                too_few,
                f"too few are beyond the limit: they go at {MIN_EVENTS:,}, or at 1/{MIN_FRACTION} of the stream",
            ),
            (last, "a policy never removes the last event of a stream: only `shoal delete` does"),
        )
        return [
            f"old events of {min(names)!r} stay because {why}{_likewise(len(names), at_least=at_least)}"
            for names, why in reasons
            if names
        ]

    async def _surpluses(
        self, policy: RetentionPolicy, before_us: int | None, effort: Effort
    ) -> AsyncIterator[Found | None]:
        """Yield the surplus of each stream that is worth planning. A final None says that the effort has run out."""
        deadline_s = self._loop.time() + effort.seconds
        policies = self._context.memory.state.policies
        steps = streams = 0
        async with aclosing(self._candidates(policy, before_us, effort)) as candidates:
            async for stream, matters in candidates:
                streams += stream is not None
                if streams > effort.streams or (steps and self._loop.time() > deadline_s):
                    yield None
                    return
                steps += 1
                if stream is None or not matters or gives_way(policy, policies, stream.stream_id):
                    continue
                try:
                    yield await find_surplus(self._context, policy, stream, before_us)
                except (StreamNotFound, StreamTombstoned):  # the stream was deleted meanwhile
                    continue
                except DatabaseCorrupt:
                    if effort.thorough:
                        raise

    async def _candidates(
        self, policy: RetentionPolicy, before_us: int | None, effort: Effort
    ) -> AsyncGenerator[tuple[StreamInfo | None, bool], None]:
        """Yield each stream that may have old events, and whether it matters. None stands between two pages."""
        # In a *misdated* stream, an expired event follows one that has not expired.
        found = (
            [] if before_us is None else await self._near.misdated(policy.pattern, before_us, effort.streams)
        )
        misdated = {each.stream_id: each for each in found or ()}
        may_be_held = may_hold(self._context)
        async with aclosing(self._near.pages(policy, before_us, every_stream=found is None)) as pages:
            async for page, is_last in pages:
                for stream, _, _, may_have_snapshot in page:
                    is_misdated = misdated.pop(stream.stream_id, None) is not None
                    # If only notes are wanted, a stream matters only if something may keep its events.
                    yield (
                        stream,
                        effort.amounts or is_misdated or may_have_snapshot or may_be_held(stream.stream_id),
                    )
                if not is_last:
                    yield None, False
        for stream_id in sorted(misdated):
            yield misdated[stream_id], True

    async def _archive_problems(self, policies: Sequence[RetentionPolicy]) -> dict[str, Finding]:
        """Return the problem of each archive that gets events which the first of `policies` removes."""
        context = self._context
        policy = policies[0]
        names = {
            each.archive
            for each in policies
            if each.archive is not None and (each is policy or await _shared(context, policy, each, 1))
        }
        return {name: problem for name in sorted(names) if (problem := await context.archives.problem(name))}

    async def _why_kept(
        self, policy: RetentionPolicy, found: Found, holding: Sequence[Backlog], before_us: int | None
    ) -> list[Finding]:
        """Return why a stream's events beyond the policy's limits stay. Each subject names a reason, and no stream."""
        stream_id, _, (_, end, last, _), recent, classes = found
        store = self._context.name
        reasons = [
            *(held_by_subscription(store, stream_id, each) for each in holding),
            *(held_by_class(store, stream_id, name, policy.pattern) for name in classes),
        ]
        # Only a stream's beginning can be removed, so one event with a recent date keeps the expired ones after it.
        if before_us is not None and (end := max(end, recent)) < last:
            until = Microseconds(before_us - 1)
            later = await first_survivor(
                lambda count: self._streams.read(
                    stream_id, end + 1, count, until=until, consistency="local", allow_removed=True
                )
            )
            if later is not None and later.version < last:
                event = await self._streams.read_event(stream_id, end, consistency="local")
                # Such an event expires by itself, only later than its date says.
                if was_behind(self._context, event.position):
                    return reasons
                why = f"they come after version {end}, which is dated {event.clock_time}"
                remedy = "To remove that event together with the expired events, use `shoal scavenge --before-version`"
                reasons.append(held(stream_id, "misdated", why, remedy))
        return reasons
