"""Lanes: the bounded queues in which commands wait for a log entry. A busy lane does not delay the others.

A `Pending` command is in one of two places. A *queued* one is ready, and `take` can put it into the next entry. A
*held* one is a conditional append that waits for a database search, after which `release` queues it. If the result of
that search is outdated by its turn, `take` holds it again. `queued_bytes` is always the size of both kinds together.

Taken commands count towards no limit. If their entry does not get into the log, `put_back` queues them again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from typing import Any

import msgspec

from shoal.base.futures import fail
from shoal.errors import NotFound, ShoalError, Timeout, TooBusy
from shoal.model.machine.commands import (
    Append,
    Command,
    CreateStore,
    CutStream,
    DeleteStream,
    DropStore,
    ImportEvents,
)
from shoal.store.common.ports import Hit

ENTRY_COMMANDS = 4_096
ENTRY_BYTES = 256 * 1024
"""The size at which a log entry takes no more commands. A large entry costs memory and delays later entries."""
QUEUED_BYTES = 64 * 1024 * 1024

Guard = Callable[[Sequence[Command]], ShoalError | None]
"""Gets the commands that precede a command in its log entry, and returns an error to refuse it."""


class Checked(msgspec.Struct, frozen=True, gc=False):
    """The result of searching the database for events that match an append condition.

    `hit` is the first match, or None. No readable event up to position `after` matches. `deletes` and `since` hold the
    values that `StoreMemory` had during the search, so that an outdated result can be detected.
    """

    hit: Hit | None
    deletes: int
    after: int
    since: int


class ForwardedFrom(msgspec.Struct, frozen=True, gc=False):
    """Identifies a command that a follower forwarded to the leader.

    `node_id` is the follower, and `number` its number for the command. `term` is the term in which the leader accepted
    the command.
    """

    node_id: str
    number: int
    term: int


class Pending(msgspec.Struct, eq=False):
    """A command that was submitted and has no result yet.

    - `deadline_ms` is a monotonic time.
    - `is_total` says that the deadline is not postponed while members transfer data.
    - `checked` is the result of the database search, if the command is an append with a condition.
    - `place` is the command's sequence number in this node's queues.
    - `second_attempt` is true if the command frees space and is being retried after DiskFull. Its `size` is then 0, so
      that the byte limits do not delay it.
    - `as_of` is the index of the log at which the sender looked at the subscriptions (see `redefinitions`).
    - `guard` can refuse the command when it leaves the queue. It stays on this node.
    """

    command: Command
    size: int
    deadline_ms: int
    future: asyncio.Future[Any]
    lane: int = 0
    checked: Checked | None = None
    origin: ForwardedFrom | None = None
    place: int = 0
    second_attempt: bool = False
    is_total: bool = False
    as_of: int | None = None
    guard: Guard | None = None

    def fail(self, error: ShoalError) -> None:
        """Give the caller an error, unless the caller has stopped waiting."""
        fail(self.future, error)

    @property
    def key(self) -> tuple[str, int]:
        """Identifies the queue (lane) in which the command waits: the store's name and the lane number."""
        return (self.command.store, self.lane)


class Lanes:
    """The command queues (lanes) of all stores. A lane is identified by its store and a number.

    An append is *held* while the database is searched to check its condition. A held append counts towards its lane's
    limit, but cannot be taken for a log entry yet.
    """

    def __init__(self) -> None:
        self._queues: dict[tuple[str, int], deque[Pending]] = {}
        self._held: dict[tuple[str, int], dict[Pending, None]] = {}
        """The held commands of each lane. The inner dict serves as an ordered set."""
        self.queued_bytes = 0
        self._places = count(1)

    @property
    def waiting(self) -> int:
        """How many commands are waiting, whether they are in a queue or temporarily held back."""
        return sum(map(len, self._queues.values())) + sum(map(len, self._held.values()))

    def put(self, pending: Pending, limit: int) -> None:
        """Add a command to the end of its lane. Raises TooBusy if the lane is full or too many bytes are queued."""
        key = (pending.command.store, pending.lane)
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = deque()
        waiting = len(queue)
        if self._held:
            waiting += len(self._held.get(key, ()))
        # A command that alone exceeds `QUEUED_BYTES` is accepted if nothing else is queued.
        if waiting >= limit or (self.queued_bytes and self.queued_bytes + pending.size > QUEUED_BYTES):
            raise TooBusy(
                f"{waiting} appends are already queued in this writer partition; try again later",
                retry_after_ms=1_000,
            )
        self.queued_bytes += pending.size
        pending.place = next(self._places)
        queue.append(pending)

    def hold(self, pending: Pending, limit: int) -> None:
        """Add a command, but hold it back: `take` skips the command until `release` is called. Raises TooBusy."""
        self.put(pending, limit)
        self._queues[pending.key].pop()
        self._hold(pending)

    def _hold(self, pending: Pending) -> None:
        self._held.setdefault(pending.key, {})[pending] = None

    def release(self, pending: Pending) -> None:
        """Make a command available to `take`, after `hold` has set it aside."""
        if self.drop(pending):
            self.queued_bytes += pending.size
            pending.place = next(self._places)
            self._queues.setdefault(pending.key, deque()).append(pending)

    def drop(self, pending: Pending) -> bool:
        """Remove a command that is held back. Return False if the command is not held, even if it is queued."""
        held = self._held.get(pending.key, {})
        if pending not in held:
            return False
        del held[pending]
        if not held:
            del self._held[pending.key]
        self.queued_bytes -= pending.size
        return True

    def take(self, is_current: Callable[[Pending], bool] | None) -> list[Pending]:
        """Take commands for the next log entry, from each lane's queue in turn.

        An append's condition is checked in advance. If `is_current` reports that the check is out of date, the append
        is held back.
        """
        batch: list[Pending] = []
        size = 0
        # The stores in which this batch removes events, and those that it creates or drops. See `_must_wait`.
        deleting: set[str] = set()
        remade: set[str] = set()
        queues = [queue for queue in self._queues.values() if queue]
        while queues and len(batch) < ENTRY_COMMANDS and size < ENTRY_BYTES:
            share = max(1, (ENTRY_COMMANDS - len(batch)) // len(queues))
            for queue in queues:
                for _ in range(min(share, len(queue))):
                    if (deleting or remade) and _must_wait(queue[0].command, deleting, remade):
                        break
                    pending = queue.popleft()
                    self.queued_bytes -= pending.size
                    # Nobody waits for this command any more, so it is dropped.
                    if pending.future.done():
                        continue
                    if is_current is not None and pending.checked is not None and not is_current(pending):
                        self.queued_bytes += pending.size
                        self._hold(pending)
                        continue
                    if type(pending.command) is not Append:
                        _note(pending.command, deleting, remade)
                    batch.append(pending)
                    size += pending.size
                    if size >= ENTRY_BYTES:
                        break
                if size >= ENTRY_BYTES:
                    break
            queues = [
                queue for queue in queues if queue and not _must_wait(queue[0].command, deleting, remade)
            ]
        return batch

    def put_back(self, batch: Sequence[Pending]) -> None:
        """Queue commands again in their original order."""
        unsorted_lanes: set[tuple[str, int]] = set()
        for pending in reversed(batch):
            queue = self._queues.setdefault(pending.key, deque())
            # If the queue starts with an older command, prepending this one breaks the order. Sort that queue
            # afterwards.
            if queue and queue[0].place < pending.place:
                unsorted_lanes.add(pending.key)
            queue.appendleft(pending)
            self.queued_bytes += pending.size
        for key in unsorted_lanes:
            self._queues[key] = deque(sorted(self._queues[key], key=lambda pending: pending.place))

    def __iter__(self) -> Iterator[Pending]:
        return (pending for each in (*self._queues.values(), *self._held.values()) for pending in each)

    def expire(self, now_ms: float, late: Callable[[], ShoalError]) -> None:
        """Fail the commands that have timed out, using the error that `late` returns. None of them was applied."""
        for key, queue in self._queues.items():
            overdue = [pending for pending in queue if pending.deadline_ms <= now_ms]
            if overdue:
                self._queues[key] = deque(pending for pending in queue if pending.deadline_ms > now_ms)
            # Any command in the lane may be overdue, because lanes are not sorted by deadline.
            for pending in overdue:
                self.queued_bytes -= pending.size
                pending.fail(late())
        for pending in [each for held in self._held.values() for each in held]:
            if pending.deadline_ms <= now_ms:
                self.drop(pending)
                pending.fail(
                    Timeout("checking the append condition took too long; use more selective types or tags")
                )

    def drop_store(self, store: str) -> None:
        """Fail the commands for a dropped store, so that they cannot reach a new store with the same name."""
        gone = NotFound(f"store {store!r} does not exist", store=store)
        for key in [key for key in self._queues if key[0] == store]:
            queue = self._queues.pop(key)
            kept = deque(pending for pending in queue if isinstance(pending.command, CreateStore | DropStore))
            if kept:
                self._queues[key] = kept
            for pending in queue:
                if pending not in kept:
                    self.queued_bytes -= pending.size
                    pending.fail(gone)
        for pending in [each for key, held in self._held.items() if key[0] == store for each in held]:
            self.drop(pending)
            pending.fail(gone)

    def fail_all(self, error: ShoalError) -> None:
        """Fail all waiting commands."""
        for queue in self._queues.values():
            for pending in queue:
                pending.fail(error)
            queue.clear()
        for held in self._held.values():
            for pending in held:
                pending.fail(error)
        self._held.clear()
        self.queued_bytes = 0


def _note(command: Command, deleting: set[str], remade: set[str]) -> None:
    """Add the command's store to `deleting` if it removes events, or to `remade` if it creates or drops the store."""
    if isinstance(command, DeleteStream | CutStream | ImportEvents):
        deleting.add(command.store)
    elif isinstance(command, CreateStore | DropStore):
        remade.add(command.store)


def _must_wait(command: Command, deleting: set[str], remade: set[str]) -> bool:
    """Return whether a command must be left out of the log entry being built, and go into the next one.

    This ensures that replaying the entry gives the same result.

    `remade` lists the stores that the entry creates or drops. Any command for these stores waits, because it would be
    checked against the store's old state.

    `deleting` lists the stores in which the entry removes events. A conditional append to these stores waits, because
    each node searches its SQLite before the entry. A node that has committed more would see less of the removal.
    """
    if command.store in remade:
        return True
    return isinstance(command, Append) and command.condition is not None and command.store in deleting
