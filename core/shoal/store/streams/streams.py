"""The streams of a local store. Appends and deletes go through the sequencer; reads are in separate modules."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Sequence

from shoal import telemetry
from shoal.errors import BodyTooLarge, InvalidRequest, ShoalError
from shoal.model.machine import payload
from shoal.model.machine.commands import Append, DeleteStream, Write, append_command, has_own_times
from shoal.model.machine.feature_levels import DELETED_IDS_REFUSED, OWN_TIMES, SKIP_KNOWN
from shoal.model.machine.sizes import entry_bytes, proposed_bytes
from shoal.model.reads.query import check_condition, check_filter, scope_of
from shoal.model.time.timestamps import beginning_of
from shoal.store.common.checks import (
    check_each,
    check_expected_version,
    check_flag,
    check_range,
    plain_version,
)
from shoal.store.common.pages import events_of
from shoal.store.common.time_bounds import check_bounds
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.scavenging import LocalScavenging
from shoal.store.streams.store_reads import StoreReads
from shoal.types import (
    ANY_VERSION,
    MAX_VERSION,
    Appended,
    AppendedMany,
    CaughtUp,
    Condition,
    Consistency,
    Event,
    EventFilter,
    NewEventLike,
    StreamWrite,
)

EVENT_OVERHEAD = 128


class LocalStreams(StoreReads, LocalScavenging):
    """See shoal.store.api.Streams."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context

    async def append(
        self,
        stream_id: str,
        expected_version: int,
        events: Sequence[NewEventLike],
        *,
        reuse_ids: int | None = None,
        skip_known: bool = False,
    ) -> Appended:
        """See shoal.store.api.Streams."""
        proposed = payload.prepare_all(events, self._context.limits, self._context.ids)
        write = Write(stream_id, plain_version(expected_version), proposed)
        answer = await self.append_proposed(
            [write], reuse_ids=() if reuse_ids is None else (reuse_ids,), skip_known=skip_known
        )
        return answer.results[0]

    async def append_many(
        self, writes: Sequence[StreamWrite], condition: Condition | None = None, *, skip_known: bool = False
    ) -> AppendedMany:
        """See shoal.store.api.Streams."""
        context = self._context
        check_each(writes, StreamWrite, "/writes")
        prepared = [
            Write(
                write.stream_id,
                plain_version(write.expected_version),
                payload.prepare_all(write.events, context.limits, context.ids, f"/writes/{number}/events"),
            )
            for number, write in enumerate(writes)
        ]
        return await self.append_proposed(
            prepared, condition, [write.reuse_ids for write in writes], skip_known=skip_known
        )

    def append_proposed(
        self,
        writes: list[Write],
        condition: Condition | None = None,
        reuse_ids: Sequence[int | None] = (),
        *,
        skip_known: bool = False,
    ) -> Awaitable[AppendedMany]:
        """Append events whose payloads are already checked and encoded (`shoal.model.machine.payload`)."""
        context = self._context
        size = self._check_writes(writes)
        for deletion in reuse_ids:
            if deletion is not None:
                self._check_reuse(deletion)
        if skip_known is not False:
            self._check_skipping(skip_known)
        if self._context.leadership.feature_level < OWN_TIMES and has_own_times(writes):
            raise InvalidRequest(
                f"occurred_at needs feature level {OWN_TIMES}: confirm it with `shoal cluster confirm`, or put "
                "the time into the events' metadata",
                pointer="occurred_at",
            )
        if condition is not None:
            condition = check_condition(condition, context.limits)
        command = append_command(context.name, writes, condition, reuse_ids, skip_known=skip_known)
        if telemetry.enabled_any(telemetry.STREAM_WRITE):
            return self._append_observed(command, size)
        return context.submit(command, writes[0].stream_id, size)

    async def _append_observed(self, command: Append, size: int) -> AppendedMany:
        """Append with telemetry for each write. A Span for every append would cost more than the handlers."""
        store_id, writes = command.store, command.writes
        if telemetry.enabled(telemetry.STREAM_WRITE_START):
            _tell_started(command)
        started = time.monotonic_ns()
        try:
            answer: AppendedMany = await self._context.submit(command, writes[0].stream_id, size)
        except ShoalError as error:
            _tell_failed(command, started, error.code)
            raise
        except asyncio.CancelledError:
            _tell_failed(command, started, "cancelled")
            raise
        duration = time.monotonic_ns() - started
        for write, result in zip(writes, answer.results, strict=True):
            telemetry.emit(
                telemetry.STREAM_WRITE_STOP,
                {"duration": duration, "event_count": len(write.events) - result.skipped},
                {"store_id": store_id, "stream_id": write.stream_id, "new_version": result.version},
            )
        return answer

    def _check_reuse(self, deletion: int) -> None:
        check_range("reuse_ids", deletion, 0, MAX_VERSION)
        if self._context.leadership.feature_level < DELETED_IDS_REFUSED:
            raise InvalidRequest(
                f"reuse_ids needs feature level {DELETED_IDS_REFUSED}: confirm it with `shoal cluster confirm`, or "
                "give the events new ids",
                pointer="reuse_ids",
            )

    def _check_skipping(self, skip_known: object) -> None:
        check_flag("skip_known", skip_known)
        if self._context.leadership.feature_level < SKIP_KNOWN:
            raise InvalidRequest(
                f"skip_known needs feature level {SKIP_KNOWN}: confirm it with `shoal cluster confirm`, or append "
                "the events one at a time",
                pointer="skip_known",
            )

    def _check_several(self, writes: list[Write]) -> None:
        limits = self._context.limits
        if not writes:
            raise InvalidRequest("an append needs at least one write", pointer="/writes")
        if len(writes) > limits.writes_per_append:
            raise BodyTooLarge(f"at most {limits.writes_per_append} writes per append", pointer="/writes")
        if len({write.stream_id for write in writes}) < len(writes):
            raise InvalidRequest("a stream may be written once per append", pointer="/writes")

    def _check_writes(self, writes: list[Write]) -> int:
        """Refuse invalid writes. Returns how many bytes of memory the append takes."""
        limits = self._context.limits
        memory = (
            self._context.memory
        )  # the id of a stream in the tail was checked before, unless the store wrote it
        if len(writes) != 1:
            self._check_several(writes)
        count = size = 0
        for write in writes:
            stream_id = write.stream_id
            if (
                type(stream_id) is not str
                or stream_id not in memory.tail
                or stream_id[0] == payload.SYSTEM_PREFIX
            ):
                payload.check_writable_stream_id(stream_id, limits)
            if type(write.expected_version) is not int or not 0 <= write.expected_version <= MAX_VERSION:
                check_expected_version(write.expected_version)
            count += len(write.events)
            size += sum(map(proposed_bytes, write.events))
        if count > limits.events_per_append:
            raise BodyTooLarge(
                f"{count} events in one append, at most {limits.events_per_append}", pointer="/events"
            )
        # A character may take four bytes, and each event has some overhead. So only large appends are encoded here.
        if 8 * size > limits.body_bytes:
            whole = entry_bytes(writes)
            # An HTTP body has some overhead of its own.
            if whole > limits.body_bytes + limits.body_bytes // 16:
                raise BodyTooLarge(
                    f"the events have {whole} bytes, an append holds at most {limits.body_bytes}",
                    pointer="/events",
                )
        return size + EVENT_OVERHEAD * count

    async def delete(
        self, stream_id: str, *, hard: bool = False, expected_version: int = ANY_VERSION
    ) -> None:
        """See shoal.store.api.Streams."""
        payload.check_writable_stream_id(stream_id, self._context.limits)
        expected_version = plain_version(expected_version)
        check_expected_version(expected_version)
        command = DeleteStream(self._context.name, stream_id, expected_version, hard)
        await self._context.submit(command, stream_id, EVENT_OVERHEAD)

    def tail(
        self,
        selection: EventFilter,
        after: int | None = None,
        stream_id: str | None = None,
        *,
        history: str | None = None,
    ) -> AsyncIterator[Event | CaughtUp]:
        """See shoal.store.api.Streams."""
        return events_of(self.tail_pages(selection, after, stream_id, history=history))

    async def tail_pages(
        self,
        selection: EventFilter,
        after: int | None,
        stream_id: str | None,
        *,
        history: str | None = None,
        consistency: Consistency | None = None,
    ) -> AsyncGenerator[tuple[list[Event], int | None], None]:
        """Like `tail`, in small pages. A page that reaches the store's head comes with that position, others with None.

        The caller may clear a page to free its events. `consistency` is for the read that checks the unit of `since`.
        """
        context = self._context
        selection = check_filter(selection, context.limits)
        if history:
            await context.require_history(history)
        if after is not None:
            check_range("after", after, 0, MAX_VERSION)
            await context.require_reached(after, "after")
        when = beginning_of(selection)
        await check_bounds(self, {"since": selection.since}, consistency, scope_of(selection))
        if after is None:
            after = context.memory.state.position if selection.since is None else 0
        source = self._tail_all(selection, after)
        if stream_id is not None:
            payload.check_stream_id(stream_id, context.limits)
            source = self._tail_stream(stream_id, after, when)
        deletes = context.memory.deletes
        async for page, head in source:
            yield page, head
            if head is not None:
                await context.wait_beyond(head, deletes)
                deletes = context.memory.deletes


def _tell_started(command: Append) -> None:
    now = telemetry.system_time()
    for write in command.writes:
        telemetry.emit(
            telemetry.STREAM_WRITE_START,
            {"system_time": now},
            {
                "store_id": command.store,
                "stream_id": write.stream_id,
                "event_count": len(write.events),
                "expected_version": write.expected_version,
            },
        )


def _tell_failed(command: Append, started_ns: int, reason: str) -> None:
    duration = time.monotonic_ns() - started_ns
    for write in command.writes:
        telemetry.emit(
            telemetry.STREAM_WRITE_ERROR,
            {"duration": duration},
            {"store_id": command.store, "stream_id": write.stream_id, "reason": reason},
        )
