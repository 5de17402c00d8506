"""An in-memory store that runs the real state machine, so that the HTTP layer can be tested without a disk.

It gives all guarantees of `shoal.store.api` except durability. Every read is a full scan.
"""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar

from msgspec.structs import astuple, replace

from shoal.base.clock import Clock
from shoal.base.ids import EventIds
from shoal.base.wildcard import compile_wildcard
from shoal.errors import InvalidRequest, StreamTombstoned, Timeout
from shoal.model.encoding.names import check_stream_id, check_writable_stream_id
from shoal.model.machine.commands import (
    CorrectTimes,
    CutStream,
    DeleteSnapshots,
    DeleteStream,
    RemoveRetention,
    SaveSnapshot,
    SetRetention,
    Write,
    append_command,
)
from shoal.model.machine.retention_policies import (
    check_policy,
    end_limited_by_snapshot,
    policy_named,
    with_conflicts,
)
from shoal.model.machine.sizes import EVENT_ROW_BYTES, row_bytes
from shoal.model.reads.query import check_condition, check_filter, compile_filter, scope_of
from shoal.model.rows import POSITION, STREAM_ID, VERSION
from shoal.model.time.corrections import Correction, Corrections
from shoal.model.time.steady_time import ClockState
from shoal.model.time.timestamps import ALWAYS, beginning_of, between, happened, parse_timestamp, span_of
from shoal.store.api import Retention, Store, documented_by
from shoal.store.common.causation_walk import Lookups, find
from shoal.store.common.checks import check_writes, flag, plain_version, removal_flags
from shoal.store.common.ports import Scope
from shoal.store.common.time_bounds import check_bounds
from shoal.store.streams.aggregation import AggregateRequest, Aggregation
from shoal.store.streams.causation import InProcessCausation
from shoal.store.streams.in_process import InProcessStreams
from shoal.store.streams.removals import check_removal, end_of_removal, first_recent, require_cover
from shoal.store.streams.snapshots import InProcessSnapshots
from shoal.store.streams.stream_reads import listed
from shoal.testing.memory_state import Memory, MemoryLookups, selected
from shoal.types import (
    ANY_VERSION,
    MAX_VERSION,
    AggregateResult,
    AppendedMany,
    Condition,
    Consistency,
    Direction,
    Event,
    EventFilter,
    EventsPage,
    Limits,
    Moment,
    RetentionPlan,
    RetentionPolicy,
    Scavenged,
    Snapshot,
    StreamInfo,
    StreamPage,
    StreamsPage,
)

if TYPE_CHECKING:
    from shoal.store.subscriptions.subscriptions import LocalSubscriptions


T = TypeVar("T")


class MemoryStreams(InProcessStreams):
    """`shoal.store.api.Streams` over plain lists."""

    def __init__(self, memory: Memory, limits: Limits) -> None:
        super().__init__(limits, EventIds(now_ms=lambda: memory.clock.wall().epoch_us // 1000))
        self._memory = memory

    async def append_proposed(
        self,
        writes: list[Write],
        condition: Condition | None = None,
        reuse_ids: Sequence[int | None] = (),
        *,
        skip_known: bool = False,
    ) -> AppendedMany:
        for write in writes:
            check_writable_stream_id(write.stream_id, self._limits)
        check_writes([w.stream_id for w in writes], sum(len(w.events) for w in writes), self._limits)
        if condition is not None:
            condition = check_condition(condition, self._limits)
            self._memory.require(None, condition.after, "/condition/after")
        result = await self._memory.run(
            append_command(self._memory.name, writes, condition, reuse_ids, skip_known=skip_known)
        )
        if not isinstance(result, AppendedMany):
            raise AssertionError("an append always has a result")  # noqa: TRY004 - this is a bug, not a wrong argument
        return result

    async def read_page(
        self,
        stream_id: str,
        start: int | None = None,
        count: int = 100,
        direction: Direction = "forward",
        since: Moment | None = None,
        until: Moment | None = None,
        **_: Any,
    ) -> StreamPage:
        await check_bounds(self, {"since": since, "until": until}, None)
        head, when = self._memory.live_head(stream_id), between(since, until) or ALWAYS
        rows = [
            row for row in self._memory.readable() if row[STREAM_ID] == stream_id and when.has(happened(row))
        ]
        if direction == "forward":
            rows = [row for row in rows if row[VERSION] >= (start or 0)]
        else:
            rows = [row for row in reversed(rows) if start is None or row[VERSION] <= start]
        at = rows[count][VERSION] if len(rows) > count else None
        events = [Event.of_row(row) for row in rows[:count]]
        return StreamPage(stream_id, head.version, events, at, head.begins_at)

    async def read_events(
        self,
        selection: EventFilter,
        after: int | None = None,
        count: int = 100,
        direction: Direction = "forward",
        *,
        history: str | None = None,
        **_: Any,
    ) -> EventsPage:
        matches, when = compile_filter(check_filter(selection, self._limits)), span_of(selection) or ALWAYS
        await check_bounds(
            self, {"since": selection.since, "until": selection.until}, None, scope_of(selection)
        )
        head = self._memory.state.position
        self._memory.require(history, (after or 0) - (direction == "backward"))
        rows = [row for row in self._memory.readable() if selected(matches, row, when)]
        if direction == "forward":
            start, end = after or 0, head
            rows = [row for row in rows if row[POSITION] > start]
        else:
            start, end = MAX_VERSION if after is None else after, 1
            rows = [row for row in reversed(rows) if row[POSITION] < start]
        at = rows[count - 1][POSITION] if len(rows) > count else end
        return EventsPage([Event.of_row(row) for row in rows[:count]], head, at)

    async def tail_pages(
        self,
        selection: EventFilter,
        after: int | None,
        stream_id: str | None,
        *,
        history: str | None = None,
        **_: Any,
    ) -> AsyncGenerator[tuple[list[Event], int | None], None]:
        memory, selection = self._memory, check_filter(selection, self._limits)
        matches = compile_filter(selection if stream_id is None else replace(selection, system=True))
        when = beginning_of(selection)
        await check_bounds(self, {"since": selection.since}, None, scope_of(selection))
        position = (memory.state.position if when == ALWAYS else 0) if after is None else after
        memory.require(history, position)
        while True:
            if stream_id is not None and (gone := memory.head(stream_id)) is not None and gone.tombstoned:
                raise StreamTombstoned(stream_id)
            changes = memory.changes
            new = [
                row
                for row in memory.readable()
                if row[POSITION] > position and stream_id in (None, row[STREAM_ID])
            ]
            position = max(position, memory.state.position)
            yield [Event.of_row(row) for row in new if selected(matches, row, when)], position
            async with memory.grown:
                while memory.changes == changes:
                    await memory.grown.wait()

    async def find_event(
        self, event_id: str, stream_id: str | None = None, *, patterns: tuple[str, ...] = (), **_: Any
    ) -> Event:
        lookups = MemoryLookups(self._memory.readable(), Scope(patterns))
        return Event.of_row(find(lookups, event_id, stream_id))

    async def get_version(self, stream_id: str, **_: Any) -> int:
        head = self._memory.head(stream_id)
        return -1 if head is None else head.actual

    async def list_page(
        self,
        prefix: str = "",
        pattern: str | None = None,
        after: str | None = None,
        count: int = 100,
        *,
        system: bool = False,
        **_: Any,
    ) -> StreamsPage:
        heads = self._memory.heads
        names = sorted(listed(heads, prefix or "", pattern, after, system=system))
        found = [StreamInfo(name, heads[name].version) for name in names if heads[name].live]
        return StreamsPage(found[:count], found[count - 1].stream_id if len(found) > count else None)

    async def delete(
        self, stream_id: str, *, hard: bool = False, expected_version: int = ANY_VERSION
    ) -> None:
        check_writable_stream_id(stream_id, self._limits)
        await self._memory.run(
            DeleteStream(self._memory.name, stream_id, expected_version, flag("hard", hard))
        )

    async def scavenge(
        self,
        stream_id: str,
        *,
        before_version: int | None = None,
        before: Moment | None = None,
        keep_versions: int | None = None,
        require_snapshot: bool = True,
        force: bool = False,
        limit: int | None = None,
        dry_run: bool = False,
        archive: str | None = None,
    ) -> Scavenged:
        check_stream_id(stream_id, self._limits)
        before_version = plain_version(before_version)
        check_removal(before_version, before, keep_versions, limit)
        require_snapshot, force, dry_run = removal_flags(require_snapshot, force, dry_run)
        self._check_archive(archive)
        head = self._memory.live_head(stream_id)
        recent = None
        if before is not None:
            await check_bounds(self, {"before": before}, None)
            own = (row for row in self._memory.readable() if row[STREAM_ID] == stream_id)
            recent = first_recent(
                own, parse_timestamp(before, "before"), ClockState(self._memory.clock.wall())
            )
        end = end_of_removal(head, before_version, recent, keep_versions)
        if require_snapshot and end > head.visible_from:
            require_cover(stream_id, self._memory.covering(stream_id, head.version), end)
        stop = end if limit is None else min(end, head.visible_from + limit)
        rows, removed = self._memory.removable(stream_id, stop)
        size = sum(map(row_bytes, rows)) + EVENT_ROW_BYTES * len(rows)
        if rows and not dry_run:
            await self._memory.run(CutStream(self._memory.name, stream_id, stop, removed))
        return Scavenged(stream_id, stop, len(rows), size, end - stop, dry_run)


class MemorySnapshots(InProcessSnapshots):
    """`shoal.store.api.Snapshots` over a dict."""

    def __init__(self, memory: Memory, limits: Limits) -> None:
        super().__init__(memory.name, limits)
        self._memory = memory

    async def _submit(self, command: SaveSnapshot | DeleteSnapshots, _size: int) -> None:
        await self._memory.run(command)

    async def _read(
        self, stream_id: str, version: int | None, _consistency: Consistency | None, *, latest: bool
    ) -> list[Snapshot]:
        saved = self._memory.saved
        found = [saved[key] for key in sorted(saved) if key[0] == stream_id and version in (None, key[1])]
        return found[-1:] if latest else found

    async def sizes(self, stream_id: str) -> dict[int, int]:
        """The size in bytes of each snapshot, by version."""
        saved = await self.list(stream_id)
        return {each.version: len(each.data_raw) + len(each.metadata_raw or b"") for each in saved}


class MemoryCausation(InProcessCausation):
    """An in-memory `shoal.store.api.Causation`."""

    def __init__(self, memory: Memory, limits: Limits) -> None:
        super().__init__(limits)
        self._memory = memory

    async def _read_barrier(self, consistency: Consistency | None) -> None:
        """Return at once, because the store has no replicas."""

    async def _read(self, read: Callable[[Lookups], T]) -> T:
        return read(MemoryLookups(self._memory.readable(), self._scope))


class MemoryCorrections:
    """The in-memory counterpart of shoal.store.streams.time_corrections.LocalCorrections."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    @property
    def all(self) -> Corrections:
        return self._memory.state.corrections

    async def add(self, new: Correction) -> None:
        await self._memory.run(CorrectTimes(self._memory.name, new=new))

    async def take_back(self, correction_id: str) -> None:
        await self._memory.run(CorrectTimes(self._memory.name, back=correction_id))


class MemoryRetention(Retention):
    """`shoal.store.api.Retention` over plain lists. The policies are stored but never enforced."""

    def __init__(self, memory: Memory, limits: Limits) -> None:
        self._memory = memory
        self._limits = limits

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
        if archive is not None:
            raise InvalidRequest("this store has no archives", pointer="archive")
        named = pattern if name is None else name
        policy = check_policy(RetentionPolicy(named, pattern, max_age_ms, max_count, max_bytes), self._limits)
        await self._memory.run(SetRetention(self._memory.name, policy))
        return self._plan(policy)

    async def get(self, name: str) -> RetentionPlan:
        return self._plan(policy_named(await self.list(), name))

    async def list(self) -> builtins.list[RetentionPolicy]:
        return [*self._memory.state.policies]

    async def remove(self, name: str) -> None:
        await self._memory.run(RemoveRetention(self._memory.name, name))

    def _plan(self, policy: RetentionPolicy) -> RetentionPlan:
        """Compute what the policy would remove. The age limit is ignored, since it needs a synchronised clock."""
        matches, streams, events, size = compile_wildcard(policy.pattern), 0, 0, 0
        for name, head in self._memory.heads.items():
            sizes = [
                row_bytes(row) + EVENT_ROW_BYTES for row in self._memory.readable() if row[STREAM_ID] == name
            ]
            count = left = len(sizes)
            if not count or not matches(name):
                continue
            if policy.max_count is not None:
                latest = self._memory.covering(name, head.version)
                end = head.version + 1 - min(left, policy.max_count)
                left = (
                    head.version + 1 - end_limited_by_snapshot(latest, head.visible_from, end, head.version)
                )
            while policy.max_bytes is not None and left > 1 and sum(sizes[count - left :]) > policy.max_bytes:
                left -= 1
            streams += left < count
            events += count - left
            size += sum(sizes[: count - left])
        plan = RetentionPlan(*astuple(policy), streams=streams, events=events, bytes=size, age_counts=False)
        return with_conflicts(plan, self._memory.state.policies)


@documented_by(Store)
class MemoryStore:
    """An in-memory `shoal.store.api.Store`. The `subscriptions` attribute exists only if a test sets it."""

    subscriptions: LocalSubscriptions

    def __init__(self, name: str, clock: Clock, limits: Limits | None = None) -> None:
        limits = limits or Limits()
        self.name = name
        self._memory = Memory(name, clock)
        self.streams = MemoryStreams(self._memory, limits)
        self.snapshots = MemorySnapshots(self._memory, limits)
        self.causation = MemoryCausation(self._memory, limits)
        self.corrections = MemoryCorrections(self._memory)
        self.retention = MemoryRetention(self._memory, limits)

    @property
    def head(self) -> int:
        """The position of the last event."""
        return self._memory.state.position

    @property
    def history(self) -> str:
        """The id of this store's event log. A test can change it to simulate a restore from a backup."""
        return self._memory.history

    @history.setter
    def history(self, history: str) -> None:
        self._memory.history = history

    async def require_history(self, history: str) -> None:
        """Raise OtherHistory if `history` is not the id of this store's event log."""
        self._memory.require(history, 0)

    async def require_reached(self, position: int, pointer: str) -> None:
        """Raises InvalidRequest if the position is beyond the head."""
        self._memory.require(None, position, pointer)

    async def wait_for(self, position: int, timeout_ms: int) -> None:
        """Wait until the store's last position is at least `position`. Raises Timeout."""
        memory = self._memory
        try:
            async with asyncio.timeout(timeout_ms / 1000), memory.grown:
                await memory.grown.wait_for(lambda: memory.state.position >= position)
        except TimeoutError:
            raise Timeout(f"position {position} was not reached within {timeout_ms} ms") from None

    async def read_barrier(self, consistency: Consistency | None) -> None:
        """Return at once, because reads are always up to date."""

    async def aggregate(
        self,
        stream_id: str,
        *,
        finalize: bool = True,
        fold: Literal["left", "right"] = "left",
        at: int | None = None,
        until: Moment | None = None,
        exact: bool = False,
        **_: Any,
    ) -> AggregateResult:
        aggregation = Aggregation(self.streams, AggregateRequest(stream_id, finalize, fold, at, until, exact))
        return await aggregation.result(partial(aggregation.snapshot_among, self.snapshots))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        """There is nothing to close."""
