"""Checks append conditions before an append is proposed, so that a slow search does not block the log.

A condition makes an append fail if any stored event matches a query. The leader first searches the events stored so
far. New events always get higher positions, so the state machine only has to check the events stored after that search.
"""

# For example, an append demands that no event after position 100 has the tag "seat-4". SQLite has the events up to
# 5,000 (`memory.base`), and the later ones are in memory.
#
# 1. `enqueue` *holds* the append outside its queue, while `_check` searches positions 101 to 5,000.
# 2. The result goes into `pending.checked`. Its `hit` is the first match, if any, and no readable event matches up to
#    its `after`, here 5,000. The append is then *released* into its queue.
# 3. At its turn, `is_current` starts another search if unsearched events have left memory, or the hit may be deleted.
# 4. `proposed_command` puts 5,000 into the condition in place of 100. A follower, which checks the committed entry with
#    the function `look_up`, therefore has little or nothing to search.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from msgspec import structs

from shoal.errors import InternalError, NotFound, ShoalError, Timeout
from shoal.model.machine.commands import Append, Command
from shoal.model.reads.query import check_reached
from shoal.store.common.loop import Loop
from shoal.store.common.ports import Consensus, Fetcher, Search
from shoal.store.pipeline.lanes import Checked, Lanes, Pending
from shoal.store.state.memory import StoreMemory
from shoal.types import Condition

RETRY_S = 0.01
DECIDE_MS = 5_000
"""How long to wait for this node to catch up, if an append condition names a position it has not reached yet."""
_NO_STORE = -1

_log = logging.getLogger(__name__)


class Conditions:
    """Checks the conditions of queued appends by searching the database for matching events, on the leader only.

    `wake` is called when an append is queued or has failed. `until_applied(index, timeout_ms)` waits until the log
    entry at `index` is applied.
    """

    def __init__(
        self,
        consensus: Consensus,
        stores: Mapping[str, StoreMemory],
        fetcher: Fetcher,
        lanes: Lanes,
        wake: Callable[[], None],
        until_applied: Callable[[int, int], Awaitable[None]],
        loop: Loop,
    ) -> None:
        self._consensus = consensus
        self._stores = stores
        self._fetcher = fetcher
        self._lanes = lanes
        self._wake = wake
        self._until_applied = until_applied
        self._loop = loop
        self._tasks: set[asyncio.Task[None]] = set()

    def enqueue(self, pending: Pending, limit: int) -> None:
        """Queue a conditional append. Raises TooBusy.

        The append is proposed to the log only after the store has been searched for events that match the condition.
        """
        memory = self._stores.get(pending.command.store)
        after = _condition(pending).after
        if memory is None or not self._consensus.serves:
            # Only the leader checks conditions against the database, so record a placeholder result that is always
            # outdated. If this node becomes the leader, it then has to run a real check before proposing the append.
            pending.checked = Checked(None, 0, after, _NO_STORE)
            self._lanes.put(pending, limit)
        elif memory.base <= after <= memory.state.position:
            # All events beyond `after` are in memory, so SQLite need not be searched.
            pending.checked = Checked(None, memory.deletes, after, memory.since)
            self._lanes.put(pending, limit)
        else:
            self._lanes.hold(pending, limit)
            self._search(pending)

    def is_current(self, pending: Pending) -> bool:
        """Return whether the result of checking an append's condition in the database is still valid.

        If the result is outdated, also start a new check.
        """
        memory = self._stores.get(pending.command.store)
        checked = pending.checked
        if memory is None or checked is None:
            return True
        # `since` is the log entry that created the store, so it differs if the result is not about this store.
        if checked.since != memory.since:
            holds = False
        elif checked.hit is None:
            # The state machine checks only the events in memory, which follow `base`. The search must reach that far.
            holds = checked.after >= memory.base
        elif checked.hit.stream_id is None:
            # The condition matched an event that was already removed. Further deletions cannot change that result.
            holds = True
        else:
            holds = memory.is_readable(checked.hit.stream_id, checked.hit.version, checked.deletes)
        if not holds:
            self._search(pending)
        return holds

    def _search(self, pending: Pending) -> None:
        task = self._loop.create_task(self._look_up(pending))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

        def on_done(_future: asyncio.Future[Any]) -> None:
            self._lanes.drop(pending)
            if task.cancel():  # the caller has stopped waiting
                self._wake()

        pending.future.add_done_callback(on_done)

    async def _look_up(self, pending: Pending) -> None:
        try:
            await self._check(pending)
        except ShoalError as error:
            pending.fail(error)
        except Exception as error:  # noqa: BLE001 - reported to the caller
            pending.fail(InternalError(f"the condition cannot be looked up: {error!r}"))
            _log.exception("an append's condition cannot be looked up")
        else:
            self._lanes.release(pending)
        finally:
            self._lanes.drop(pending)
            self._wake()

    async def _check(self, pending: Pending) -> None:
        command = pending.command
        condition = _condition(pending)
        memory = self._stores.get(command.store)
        if memory is not None and condition.after > memory.state.position:
            # `condition.after` may be valid even so: the client may have got that position from a follower that has
            # applied more entries than this leader. Catch up before checking it.
            index = await self._consensus.read_index(confirmed=True)
            await self._until_applied(index, DECIDE_MS)
            memory = self._stores.get(command.store)
        if memory is None:  # the store was dropped, and the append has already failed
            return
        check_reached(condition.after, memory.state.position, "/condition/after")
        checked = pending.checked
        after = condition.after
        # Only a search that found nothing is continued. One that found a readable event has not looked for removed
        # ones, which may precede it.
        if checked is not None and checked.since == memory.since and checked.hit is None:
            after = checked.after
        base = memory.base
        deletes = memory.deletes
        if after >= base:
            pending.checked = Checked(None, deletes, after, memory.since)
            return
        hit = await self._fetcher.first_match(
            Search(command.store, condition.query, after + 1, base, memory.hidden(), memory.removed)
        )
        pending.checked = Checked(hit, deletes, base if hit is None else hit.position - 1, memory.since)


def proposed_command(pending: Pending) -> Command:
    """Return the command to propose. Its append condition is reduced to the events that the leader has not checked."""
    command = pending.command
    checked = pending.checked
    if checked is None or not isinstance(command, Append) or command.condition is None:
        return command
    return structs.replace(command, condition=Condition(command.condition.query, checked.after))


async def look_up(stores: Mapping[str, StoreMemory], fetcher: Fetcher, command: Append) -> Checked | None:
    """Search the database for an event that matches the append condition of `command`.

    `command` is already committed to the Raft log, so a search that fails is retried until it succeeds.
    """
    condition = command.condition
    while condition is not None and (memory := stores.get(command.store)) is not None:
        if condition.after >= memory.base:
            break
        first = condition.after + 1
        search = Search(command.store, condition.query, first, memory.base, memory.hidden(), memory.removed)
        try:
            hit = await fetcher.first_match(search)
            return Checked(hit, memory.deletes, condition.after, memory.since)
        except (Timeout, NotFound):  # the disk is slow, or the readers of a new store are not ready yet
            await asyncio.sleep(RETRY_S)
    return None


def _condition(pending: Pending) -> Condition:
    command = pending.command
    if not isinstance(command, Append) or command.condition is None:
        raise TypeError(f"{type(command).__name__} cannot be checked without a condition")
    return command.condition
