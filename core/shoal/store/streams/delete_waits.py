"""Lets a delete wait for the subscriptions and outputs that need the stream's events, and refuses it if they are slow.

A *holder* is a subscription or an output that would lose an event. `Losses` counts the events, and keeps the counts up
to date. `DeleteWait.until_free` watches them, and `DeleteWait.objection` looks once more at the moment at which the
leader puts the delete into the log. So no append can come between the check and the delete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from shoal.errors import EventsNeeded, ShoalError
from shoal.model.machine.commands import Append, Command, DeleteStream, Write
from shoal.model.machine.expected_version import check_expected_version
from shoal.model.machine.head import Head
from shoal.model.machine.outdated import Outdated
from shoal.model.machine.stored_ids import encode_tags
from shoal.model.machine.subscriptions import Owner, SubscriptionState, output_name
from shoal.model.rows import Row
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.needed_events import Counts, Needed
from shoal.store.reads.retention_holds import backlogs
from shoal.store.reads.stream_reads import find_head
from shoal.types import ANY_VERSION, MAX_VERSION

FIRST_PAUSE_S: Final = 0.002
LONGEST_PAUSE_S: Final = 0.1
NAMED: Final = 100
"""How many holders a refusal has in its facts. Its message names only `NAMED_IN_TEXT`."""
NAMED_IN_TEXT: Final = 10


class DeleteWait:
    """The wait of one delete, through all its attempts. `handler_of` is the subscription whose handler calls it."""

    def __init__(
        self, context: StoreContext, command: DeleteStream, wait_ms: int, handler_of: str | None
    ) -> None:
        self._context = context
        self._command = command
        self._handler_of = handler_of
        # This is the event loop's time, because the clock of a `MemoryStore` moves only when a test advances it.
        self._now_s = asyncio.get_running_loop().time
        self._until_s = self._now_s() + min(wait_ms, context.timeout_ms // 2) / 1_000
        self._pause_s = FIRST_PAUSE_S
        self._held: dict[str, int] = {}
        """For a subscription with a time limit, the first version before `_end` that it still holds, or `_end`."""
        self._end = MAX_VERSION

    @property
    def is_over(self) -> bool:
        """Whether the time for waiting has passed."""
        return self._now_s() >= self._until_s

    def refuse_if_over(self, counts: Counts) -> None:
        """Raise EventsNeeded if the time has passed, and a count that is still in progress already shows a holder."""
        holders = self._holders(counts) if self.is_over else []
        if sure := [each for each in holders if not _has_time_limit(each.state)]:
            raise self._refusal(sure)

    async def until_free(self, counts: Counts) -> None:
        """Wait until no holder is left. Raises EventsNeeded and WrongExpectedVersion, and Outdated for a new count."""
        self._held = {}
        if any(_has_time_limit(each.state) for each in self._holders(counts)):
            await self._find_held()
        while holders := self._holders(counts):
            await self.checked_head()
            parking = [each.state.name for each in holders if await self._has_parked(each)]
            # Consumers have kept working during those queries.
            if (parking or self.is_over) and (holders := self._holders(counts)):
                raise self._refusal(holders, parking)
            await asyncio.sleep(self._pause_s)
            self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)
            # A count follows only the first events of a long backlog.
            if any(not self._needs_undecided(each) for each in self._holders(counts)):
                raise Outdated

    async def checked_head(self) -> Head | None:
        """Return the stream's head. Raises WrongExpectedVersion."""
        command = self._command
        head = await find_head(self._context, command.stream_id)
        if command.expected_version != ANY_VERSION:
            check_expected_version(Write(command.stream_id, command.expected_version, []), head)
        return head

    def objection(self, counts: Counts, ahead: Sequence[Command]) -> ShoalError | None:
        """Return why the delete must not follow the commands that are `ahead` of it in its log entry, or None."""
        rows = [*_proposed_rows(ahead, self._command)]
        concerned = counts.concerned_by(rows) if rows else ()
        others = (each for each in concerned if each.state.name != self._handler_of)
        selecting = [each for each in others if any(map(each.selector.matches, rows))]
        if not (holders := {*self._holders(counts), *selecting}):
            return None
        return self._refusal(holders) if self.is_over else Outdated()

    def _holders(self, counts: Counts) -> list[Needed]:
        behind = (each for each in counts if not each.is_empty)
        return [each for each in behind if self._needs_undecided(each) or self._needs_counted(each)]

    def _needs_undecided(self, count: Needed) -> bool:
        name = count.state.name
        held = self._held.get(name, 0)
        # A handler would wait for itself. Its parked events are not due, so they still count.
        return any(
            version >= held and (is_parked or name != self._handler_of)
            for version, is_parked in count.outstanding()
        )

    def _needs_counted(self, count: Needed) -> bool:
        name = count.state.name
        held = self._held.get(name, 0)
        is_due = name != self._handler_of and count.loss.last_version >= held
        return is_due or (count.loss.parked > 0 and held < self._end)

    async def _find_held(self) -> None:
        stream_id = self._command.stream_id
        if (head := await find_head(self._context, stream_id)) is not None:
            self._end = head.version + 1
            found = await backlogs(self._context, stream_id, head.visible_from, self._end)
            self._held = {each.subscription: each.held for each in found if _has_time_limit(each.state)}

    async def _has_parked(self, count: Needed) -> bool:
        """Return whether the subscription has parked an event of the stream, and is not replaying it."""
        if not (count.loss.parked or count.parked):
            return False
        context = self._context
        name = count.state.name
        first, _ = await context.read_applied(
            context.queries.first_parked, name, MAX_VERSION, self._command.stream_id
        )
        return first is not None

    def _refusal(self, holders: Collection[Needed], parking: Collection[str] = ()) -> EventsNeeded:
        states = sorted((each.state for each in holders), key=lambda each: each.name)[:NAMED]
        names = [
            (f"output {output_name(each)!r}" if each.owner is Owner.OUTPUT else f"subscription {each.name!r}")
            + (" (parked)" if each.name in parking else "")
            for each in states[:NAMED_IN_TEXT]
        ]
        more = f" and {len(holders) - len(names)} more" if len(holders) > len(names) else ""
        remedy = "Replay or skip the parked events" if parking else "Let them be processed"
        return EventsNeeded(
            f"stream {self._command.stream_id!r} was not deleted, because its events are still needed by "
            f"{', '.join(names)}{more}. {remedy}, and delete again. To lose them instead, force the delete",
            stream_id=self._command.stream_id,
            subscriptions=[each.name for each in states if each.owner is not Owner.OUTPUT],
            outputs=[output_name(each) for each in states if each.owner is Owner.OUTPUT],
        )


def _has_time_limit(state: SubscriptionState) -> bool:
    return state.options.retention_hold_max_ms is not None


def _proposed_rows(commands: Sequence[Command], delete: DeleteStream) -> Iterator[Row]:
    """Yield the events that `commands` may append to the stream, without the numbers, which no selector tests."""
    stream_id = delete.stream_id
    appends = (each for each in commands if isinstance(each, Append) and each.store == delete.store)
    for write in (write for each in appends for write in each.writes):
        for event in write.events if write.stream_id == stream_id else ():
            tags = encode_tags(event.tags) if event.tags else None
            payloads = event.data, event.content_type, event.metadata, event.metadata_type
            yield (stream_id, 0, 0, event.event_id, event.event_type, 0, *payloads, tags, 0, None)
