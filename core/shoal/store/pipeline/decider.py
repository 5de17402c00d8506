"""Applies log entries to the state machine in order, and collects the resulting changes for the database.

Every member gets the same results. They depend only on the entry, the in-memory state, and the data fetched from the
database for that entry (its *read set*).
"""

# For example, an entry appends to "cart-7" with the expected version 3. The sequencer makes these calls:
#
# 1. `needs` finds that the stream's head, which has its version, is not in memory. The sequencer fetches it.
# 2. `decide` runs the pure rules of `shoal.model.machine` on a `_View`, adds the events to memory, and responds.
# 3. `flush` later passes the changes of several entries to the thread that writes SQLite.
# 4. `forget` drops the events from memory once SQLite has committed them.
#
# A `Proposal` is the content of an entry: its commands and the leader's timestamps. `Proposed` is only the index and
# the term that the log gave it. A command's *place* is its index within the proposal.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any

import msgspec

from shoal.base.futures import fail
from shoal.errors import NotFound, ShoalError
from shoal.model.machine.commands import (
    Append,
    AppendAndSave,
    CatalogCommand,
    ChangeTokens,
    Command,
    CreateStore,
    CutStream,
    DeleteStream,
    DropStore,
    Origin,
    Proposal,
    RemoveRollUps,
    SaveSnapshot,
    decode,
)
from shoal.model.machine.feature_levels import FIRST_LEVEL, require_supported
from shoal.model.machine.head import Head
from shoal.model.machine.machine import Change, EventsImported, StoreState, decide
from shoal.model.machine.plain_appends import decide_plain
from shoal.model.machine.stored_ids import StoredId
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.model.time.event_time import happened_us
from shoal.raft.log import Kind, feature_level_of
from shoal.raft.messages import Entry
from shoal.store.common.ports import Applier, ApplyEntry, Need, Proposed, ReadSet, StoreChanges
from shoal.store.pipeline.audit_log import Audited, Subject, subject_of
from shoal.store.pipeline.lanes import Checked, Pending
from shoal.store.pipeline.redefinitions import Redefinition, Redefinitions
from shoal.store.pipeline.state_digest import check
from shoal.store.state.memory import StoreMemory
from shoal.types import Appended, AppendedMany, Query

HELD_COMMANDS = 512
HELD_BYTES = 256 * 1024
"""Decided entries are collected up to these limits, because SQLite inserts rows much more cheaply in batches."""
EMPTY_ENTRY_BYTES = 128

_CATALOGUE = (CreateStore, DropStore, ChangeTokens)
_store_of = attrgetter("store")

Response = tuple[asyncio.Future[Any], Any]
"""A caller's future, and the result or the ShoalError that it gets."""


class Counters(msgspec.Struct):
    """Counters since the start of the process."""

    entries: int = 0
    commands: int = 0
    refused: int = 0
    events_of_dropped: int = 0
    bytes_of_dropped: int = 0
    """What was appended to stores that have since been dropped. Without it, the node's totals would fall."""


class Decidable(msgspec.Struct, eq=False):
    """A log entry together with the inputs that the state machine needs to evaluate it.

    `futures` has one item per command: the future of the local caller that waits for the command, or None.
    """

    proposal: Proposal
    size: int
    futures: Sequence[asyncio.Future[Any] | None]
    # For each command, this has the result of searching SQLite for its append condition, or None if no search is
    # needed. The sequencer fills it: before it proposes its own entry, or after it has received another node's.
    checked: list[Checked | None]
    configuration: bytes | None = None


def size_of(entry: Entry) -> int:
    """Return the size that an entry counts for in memory limits.

    An empty entry counts as `EMPTY_ENTRY_BYTES`. Otherwise the empty entries that reads add to the log could pile up
    without limit.
    """
    return len(entry.data) or EMPTY_ENTRY_BYTES


def committed_entry(
    entry: Entry, take_applied: Callable[[Sequence[Origin]], Mapping[int, Pending]]
) -> tuple[Decidable, Sequence[Pending]]:
    """Decode a committed log entry so that it can be applied. Raises CodecError.

    Also return this node's pending forwarded commands that the entry contains.
    """
    proposal = decode(entry.data) if entry.kind == Kind.NORMAL else Proposal(0, 0, [])
    # `origins` says which follower forwarded which command. `take_applied` returns those of this node by their places,
    # and stops them from being sent again.
    waiting = take_applied(proposal.origins) if proposal.origins else {}
    places = range(len(proposal.commands))
    futures = [waiting[place].future if place in waiting else None for place in places]
    configuration = entry.data if entry.kind == Kind.CONFIGURATION else None
    decidable = Decidable(proposal, size_of(entry), futures, [None] * len(places), configuration)
    return decidable, list(waiting.values())


class _View:
    """The store state that the next command sees. Lookups try memory first, then rows prefetched from SQLite."""

    __slots__ = ("_fetched", "changes", "checked", "memory")

    def __init__(self, memory: StoreMemory, fetched: ReadSet) -> None:
        self.memory = memory
        self._fetched = fetched
        self.checked: Checked | None = None
        """The result of searching the database for events that match the current command's condition."""
        self.changes: list[Change] = []
        """The changes that the current log entry has made to the store so far."""

    def apply(self, index: int, change: Change) -> None:
        for each in change.parts if isinstance(change, EventsImported) else (change,):
            self.memory.apply(index, each)
            self.changes.append(each)

    def head(self, stream_id: str) -> Head | None:
        try:
            return self.memory.heads[stream_id]
        except KeyError:
            head = self._fetched.heads[stream_id]
            self.memory.cache_head(stream_id, head)
            return head

    def stored_id(self, stream_id: str, event_id: bytes | str) -> StoredId | None:
        return self.memory.stored_id(stream_id, event_id) or self._fetched.ids.get((stream_id, event_id))

    # The next three methods tell the state machine whether the current append's condition is violated:
    #
    # - `first_match` returns the position of the first readable event after `after` that matches the query, or None.
    # - `is_lost` says whether that event is a placeholder, so that the lost event only may have matched.
    # - `removed_match` returns the last position after `after` at which a removed event may have matched, or None.
    #
    # A *hit* is what the search in SQLite has found. Memory has only newer changes, and is asked if there is no hit.
    def first_match(self, query: Query, after: int) -> int | None:
        hit = None if self.checked is None else self.checked.hit
        if hit is None:
            return self.memory.first_match(query, after)
        # A hit without a stream stands for removed events, which `removed_match` reports.
        return None if hit.stream_id is None else hit.position

    def is_lost(self, position: int) -> bool:
        hit = None if self.checked is None else self.checked.hit
        return hit is not None and hit.lost and hit.position == position

    def removed_match(self, query: Query, after: int) -> int | None:
        hit = None if self.checked is None else self.checked.hit
        return self.memory.removed_match(query, after) if hit is None else hit.position

    def subscription(self, name: str) -> SubscriptionState | None:
        return self.memory.subscriptions.get(name)

    def revision(self, document_id: str) -> int:
        return self.memory.revisions.get(document_id) or self._fetched.revisions[document_id]


class Decider:
    """Holds the in-memory state of all stores, and applies committed log entries to it.

    Calls `catalog_changed` for each command that creates or drops a store, or changes the access tokens. Calls
    `audit` for each command that may destroy something, with the state of that before and after the command. That
    happens only for this node's `own` proposals, and so neither on a follower nor when the journal is replayed.
    """

    def __init__(self, applier: Applier) -> None:
        self._applier = applier
        self._decided: list[ApplyEntry] = []
        self._held_commands = 0
        self._held_bytes = 0
        self.stores: dict[str, StoreMemory] = {}
        # Each store's `StoreContext` puts a function here that wakes the reads which wait for a change of the store.
        self.listeners: dict[str, Callable[[], None]] = {}
        self.catalog_changed: Callable[[CatalogCommand], None] = lambda _command: None
        self.audit: Callable[[Audited | DropStore, Subject, Subject], None] = lambda *_: None
        self.counters = Counters()
        self.applied_index = 0
        self.applied_term = 0
        self.level = FIRST_LEVEL
        """The feature level that applies to the next entry."""
        self.digested_index = 0
        """The index of the last entry that carried a state digest. Initially, the applied index at startup."""
        self.time_us = 0
        """The time at which the last applied entry was proposed. Initially, the time of the last stored event."""
        self.committed: tuple[int, dict[str, int]] | None = None
        """The index of the last entry that SQLite has committed, and each store's position at that entry."""
        self.redefinitions = Redefinitions(0)

    def begin_after(self, index: int, term: int, level: int, time_us: int) -> None:
        """Resume applying after `index`, the last log entry in the database.

        `time_us` is the last event's timestamp.
        """
        self.time_us = time_us
        self.applied_index = self.digested_index = index
        self.redefinitions = Redefinitions(index)
        self.applied_term = term
        self.level = level

    def forget(self) -> None:
        """Drop from memory the data that has been committed to SQLite.

        Applying a log entry has two steps: read from the database, then compute the changes. Never call this between
        them.
        """
        for memory in self.stores.values():
            memory.trim()
        if self.committed is None:
            return
        index, positions = self.committed
        self.committed = None
        for name, position in positions.items():
            found = self.stores.get(name)
            # `position` is the store's position at log entry `index`. If the store was recreated after that entry,
            # `position` belongs to the dropped store, so ignore it.
            if found is not None and index >= found.since:
                found.forget(index, position)

    # -- read sets -------------------------------------------------------------------------------

    def needs(self, commands: Sequence[Command], *, all_heads: bool = False) -> list[Need]:
        """Return the data to prefetch from SQLite before these commands can be applied.

        `all_heads` includes the heads that are in memory, to find out whether the streams can still be written to.
        """
        needs: dict[str, Need] = {}
        for store, some in groupby(commands, _store_of):
            if store in self.stores:
                _add_needs(
                    needs.setdefault(store, Need(store)), self.stores[store], some, all_heads=all_heads
                )
        return [need for need in needs.values() if need]

    # -- deciding --------------------------------------------------------------------------------

    def decide(
        self, proposed: Proposed, entry: Decidable, fetched: Mapping[str, ReadSet], *, own: bool = False
    ) -> None:
        """Evaluate the commands of an entry in order, and respond to the local callers. Raises StateDiverged."""
        proposal = entry.proposal
        # An entry may carry a digest of its proposer's state, which is comparable only at the same index. This node's
        # `own` entry needs no check.
        if proposal.digest is not None and proposal.digest.index == self.applied_index:
            if not own:
                check(proposal.digest, self.stores)
            self.digested_index = proposed.index
        catalog: list[CatalogCommand] = []
        views: dict[str, _View] = {}
        responses: list[Response] = []
        place = 0
        while place < len(proposal.commands):
            command = proposal.commands[place]
            # A command for the catalogue keeps the entry's index as its result.
            result: Any = proposed.index
            if isinstance(command, _CATALOGUE):
                self._decide_catalog(command, proposed.index, own=own)
                catalog.append(command)
            elif (view := self._view(command.store, views, fetched)) is None:
                result = NotFound(f"store {command.store!r} does not exist", store=command.store)
            # This fast path takes a whole run of appends that each write new events to one stream, without a condition.
            elif count := _decide_plain(view, entry, place, proposed.index, responses):
                place += count
                continue
            elif own and isinstance(command, Audited):
                before = subject_of(command, view.memory.state, view)
                result = self._decide_command(view, command, proposal, proposed.index)
                self.audit(command, before, subject_of(command, view.memory.state, view))
            else:
                view.checked = entry.checked[place]
                result = self._decide_command(view, command, proposal, proposed.index)
            if (future := entry.futures[place]) is not None:
                responses.append((future, result))
            place += 1
        changes = {name: view.changes for name, view in views.items() if view.changes}
        if entry.configuration is not None:
            self.level = require_supported(feature_level_of(entry.configuration))
        self.applied_index = proposed.index
        self.applied_term = proposed.term
        if proposal.commands:
            # `reading_us` is the leader's estimate of the real time. If that is implausible, `clock_us` stands in,
            # which is the timestamp that orders the events.
            self.time_us = happened_us(proposal.reading_us, proposal.clock_us)
        self.counters.entries += 1
        self.counters.commands += len(proposal.commands)
        # The entry is now fully applied in memory. `_hold` keeps its changes for the next `flush`, and `report_rows`
        # passes its new events to the subscriptions. `_hold` must precede the callbacks, so that any flush includes
        # this entry. The responses and the listeners only wake other tasks, which run after this method has returned.
        self._hold(proposed, entry, changes, catalog)
        for name in changes:
            if name in self.stores:
                self.stores[name].report_rows()
        for command in catalog:
            self.catalog_changed(command)
        _respond(responses)
        for name in changes:
            self.listeners[name]()

    def _view(self, store: str, views: dict[str, _View], fetched: Mapping[str, ReadSet]) -> _View | None:
        """Return the view of a store's state that is used to apply the current log entry.

        Returns None if the store does not exist.
        """
        if store not in self.stores:
            return None
        if store not in views:
            views[store] = _View(self.stores[store], fetched.get(store) or ReadSet())
        return views[store]

    def _decide_command(self, view: _View, command: Any, proposal: Proposal, index: int) -> Any:
        try:
            decision = decide(
                view.memory.state, view, command, proposal.clock_us, proposal.reading_us, level=self.level
            )
        except ShoalError as error:
            return error.with_traceback(None)  # Its frames would keep the whole entry in memory.
        if decision.change is not None:
            view.apply(index, decision.change)
            if isinstance(command, Redefinition):
                self.redefinitions.add(index, command)
        return decision.result

    def _decide_catalog(self, command: CatalogCommand, index: int, *, own: bool) -> None:
        store = command.store
        if isinstance(command, DropStore):
            if (dropped := self.stores.pop(store, None)) is not None:
                self.counters.events_of_dropped += dropped.events_appended
                self.counters.bytes_of_dropped += dropped.bytes_appended
                if own:
                    self.audit(command, dropped.state, None)
        elif isinstance(command, CreateStore) and store not in self.stores:
            self.stores[store] = StoreMemory(StoreState(), since=index, greatest_uuid=b"")
            self.listeners.setdefault(store, lambda: None)

    # -- results for the database ----------------------------------------------------------------

    def _hold(
        self,
        proposed: Proposed,
        entry: Decidable,
        changes: dict[str, list[Change]],
        catalog: list[CatalogCommand],
    ) -> None:
        stores = [
            # Copy the state, because later entries change it before the writer thread reads it.
            StoreChanges(name, found, msgspec.structs.replace(self.stores[name].state))
            for name, found in changes.items()
            if name in self.stores
        ]
        self._decided.append(
            ApplyEntry(proposed.index, proposed.term, stores, catalog, entry.size, entry.configuration)
        )
        self._held_commands += len(entry.proposal.commands)
        self._held_bytes += entry.size

    @property
    def has_full_batch(self) -> bool:
        """Whether enough entries have been applied in memory to justify waking the thread that writes to SQLite."""
        return self._held_commands >= HELD_COMMANDS or self._held_bytes >= HELD_BYTES

    def flush(self) -> None:
        """Pass the buffered log entries to the SQLite writer thread.

        Call this before reading on the writer's connection.

        Small entries are buffered for speed. Waking the writer for each one would add about a fifth to a single
        client's latency, and bulk writes are four times as fast per row.
        """
        if self._decided:
            self._applier.apply(self._decided)
            self._decided = []
            self._held_commands = self._held_bytes = 0


def _decide_plain(view: _View, entry: Decidable, start: int, index: int, responses: list[Response]) -> int:
    """Apply consecutive simple appends, starting at command index `start`, and return how many were applied."""
    change, placed = decide_plain(view.memory.state, view, entry.proposal, start)
    if placed:
        view.apply(index, change)
    for place, (stream_id, first, version, position) in enumerate(placed, start):
        if (future := entry.futures[place]) is not None:
            appended = Appended(stream_id, first, version, position, False)  # noqa: FBT003
            responses.append((future, AppendedMany(position, [appended])))
    return len(placed)


def _respond(responses: Sequence[Response]) -> None:
    for future, response in responses:
        if isinstance(response, ShoalError):
            fail(future, response)
        elif not future.done():
            future.set_result(response)


def _add_needs(need: Need, memory: StoreMemory, commands: Iterable[Command], *, all_heads: bool) -> None:
    heads = {} if all_heads else memory.heads
    for command in commands:
        if isinstance(command, Append):
            if type(command) is AppendAndSave and command.document.stream_id not in memory.revisions:
                need.revisions += (command.document.stream_id,)
            for write in command.writes:
                stream_id = write.stream_id
                if stream_id not in heads:
                    need.heads.add(stream_id)
                # The stream never existed, so it has no ids to look up.
                elif heads[stream_id] is None:
                    continue
                for event in write.events:
                    # Only an id that the client chose (`own_id`) can be a duplicate.
                    if event.own_id and memory.may_have_committed(stream_id, event.event_id):
                        need.ids.setdefault(stream_id, []).append(event.event_id)
        elif (
            isinstance(command, DeleteStream | CutStream | RemoveRollUps | SaveSnapshot)
            and command.stream_id not in heads
        ):
            need.heads.add(command.stream_id)
