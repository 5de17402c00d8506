"""The deterministic state machine of a store. `decide` either refuses a command or computes its effect.

Nothing here uses a clock, a file or randomness. The caller fetches the stored state in advance, and passes it in as a
`View`.
"""

# A stream's `Head` has its last `version`, and `visible_from`, its first readable one. A *cut* removes the oldest
# events by raising `visible_from`, and a delete raises it beyond `version`. The ids of removed events stay known, to
# detect late retries, and `Head.deletion` says when they expire.
#
# Each command comes with two times from its log entry. `clock_us` is the leader's timestamp for ordering. It advances
# `StoreState.epoch_us`, which never goes back. `reading_us` is the leader's best estimate of the real time, which may
# go back, and says when the events happened.

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Protocol, cast

import msgspec

from shoal.base.ids import unpack
from shoal.errors import (
    ConditionFailed,
    EventDeleted,
    EventIdReused,
    InvalidRequest,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.model.machine.commands import (
    Append,
    AppendAndSave,
    AppendExtended,
    AppendSkipping,
    CorrectTimes,
    CutSkippingRollUps,
    CutStream,
    DeleteSnapshots,
    DeleteStream,
    ImportEvents,
    RecreateSubscription,
    RemoveRetention,
    RemoveRollUps,
    ReportProjection,
    RollUpAndCut,
    SaveSnapshot,
    SetRetention,
    SetRollingRetention,
    SubscriptionCommand,
    TimedWrite,
    Write,
)
from shoal.model.machine.deleted_ids import cut, delete
from shoal.model.machine.duplicates import all_skipped, duplicate_of, with_skipped, without_known
from shoal.model.machine.expected_version import actual_version, check_expected_version
from shoal.model.machine.feature_levels import DELETED_IDS_REFUSED, IMPORTS, LATEST_LEVEL, require_level
from shoal.model.machine.head import Head, require_live, successive_heads
from shoal.model.machine.imports import begun, imported, unknown_events
from shoal.model.machine.outdated import Outdated
from shoal.model.machine.removed_positions import Removed
from shoal.model.machine.retention_policies import from_stored, with_policy, without_policy
from shoal.model.machine.roll_ups import RollUpsChanged, change_of, roll_up_ms_of
from shoal.model.machine.stored_ids import StoredId, StoredIds, encode_tags, removed_duplicate
from shoal.model.machine.subscriptions import (
    SubscriptionChange,
    SubscriptionResult,
    SubscriptionState,
    decide_subscription,
)
from shoal.model.rows import Row
from shoal.model.time.corrections import Corrections, with_correction, without_correction
from shoal.model.time.event_time import happened_us
from shoal.types import (
    ANY_VERSION,
    NO_STREAM,
    Appended,
    AppendedMany,
    Condition,
    Query,
    RetentionPolicy,
)


class View(Protocol):
    """Read access to a store's state, as it was before the command that is being applied."""

    def head(self, stream_id: str) -> Head | None:
        """Return the head of the stream, or None if the stream never existed."""

    def stored_id(self, stream_id: str, event_id: bytes | str) -> StoredId | None:
        """Return the stream's event with this id, even if the event was deleted."""

    def first_match(self, query: Query, after: int) -> int | None:
        """Return the lowest position greater than `after` at which `query` matches a readable event.

        A placeholder matches every query.
        """

    def is_lost(self, position: int) -> bool:
        """Return whether the event at a position that `first_match` returned is a placeholder."""

    def removed_match(self, query: Query, after: int) -> int | None:
        """Return the highest position above `after` at which a removed event may have matched `query`, or None."""

    def subscription(self, name: str) -> SubscriptionState | None:
        """Return the subscription with this name, or None."""

    def revision(self, document_id: str) -> int:
        """Return the version of an internal snapshot that `AppendAndSave` stored, or 0 if there is none."""


class StoreState(msgspec.Struct):
    """The replicated state that belongs to a store as a whole, rather than to one of its streams.

    `position` and `epoch_us` are the latest position and timestamp. `deleted_ids` is a running count of the ids of
    removed events. `roll_up_ms` has the interval of each policy that keeps roll-ups, by the policy's name, and
    `roll_up_removals` counts the `RemoveRollUps` commands.
    """

    position: int = 0
    epoch_us: int = 0
    deleted_ids: int = 0
    corrections: Corrections = ()
    policies: tuple[RetentionPolicy, ...] = ()
    roll_up_ms: Mapping[str, int] = {}
    roll_up_removals: int = 0


class RowsAppended(msgspec.Struct, frozen=True, gc=False):
    """Event rows to store, and the new `heads` of their streams.

    `own` has one flag per row, true if the client supplied the event id. `freed` lists the deleted events whose ids the
    new rows reuse, as (stream id, event id). Remove the rows of those deleted events first. `returned` names the
    streams to which an import may have brought back deleted events whose ids are forgotten.
    """

    rows: list[Row]
    own: list[bool]
    heads: list[tuple[str, Head]]
    reading_us: int
    freed: Sequence[tuple[str, bytes | str]] = ()
    returned: Sequence[str] = ()


class StreamDeleted(msgspec.Struct, frozen=True, gc=False):
    """The new head of a stream after a soft or hard delete. The snapshots of the stream are removed in both cases."""

    stream_id: str
    head: Head


class StreamCut(msgspec.Struct, frozen=True, gc=False):
    """The effect of removing a stream's oldest events.

    `head` is the stream's new state. `removed` summarises the removed events, so that append conditions can still be
    checked. `roll_ups` must be stored in the same transaction.
    """

    stream_id: str
    head: Head
    removed: Removed
    roll_ups: RollUpsChanged | None = None


class NamesRemoved(msgspec.Struct, frozen=True, gc=False):
    """Types and tags of events that another store has removed. Conditions must allow for them as after a cut."""

    removed: Removed


class EventsImported(msgspec.Struct, frozen=True, gc=False):
    """The effect of an `ImportEvents`, whose `parts` must be stored in one transaction.

    A stream that skips versions is cut while it has no events, and then gets its rows.
    """

    parts: list[StreamCut | NamesRemoved | RowsAppended]


class PoliciesChanged(msgspec.Struct, frozen=True, gc=False):
    """The retention policies that are in force now."""

    policies: tuple[RetentionPolicy, ...]


class SnapshotSaved(msgspec.Struct, frozen=True, gc=False):
    """A snapshot to store. It replaces any snapshot of the stream with the same version."""

    command: SaveSnapshot
    epoch_us: int


class DocumentSaved(msgspec.Struct, frozen=True, gc=False):
    """The result of an `AppendAndSave` command: an internal document and any appended events.

    Both must be stored in one transaction. The document is stored as a snapshot.
    """

    saved: SnapshotSaved
    appended: RowsAppended | None


class SnapshotsDeleted(msgspec.Struct, frozen=True, gc=False):
    """Snapshots to remove."""

    stream_id: str
    version: int | None


class TimesCorrected(msgspec.Struct, frozen=True, gc=False):
    """A change to a store's event time corrections. `before` has the old ones, and `StoreState` the new ones."""

    before: Corrections


Change = (
    RowsAppended
    | StreamDeleted
    | StreamCut
    | NamesRemoved
    | EventsImported
    | RollUpsChanged
    | PoliciesChanged
    | SnapshotSaved
    | DocumentSaved
    | SnapshotsDeleted
    | SubscriptionChange
    | TimesCorrected
)
PolicyCommand = SetRetention | RemoveRetention
StoreCommand = (
    Append
    | AppendExtended
    | DeleteStream
    | CutStream
    | RemoveRollUps
    | SaveSnapshot
    | DeleteSnapshots
    | CorrectTimes
    | PolicyCommand
    | SubscriptionCommand
)


def simple_changes(changes: Sequence[Change]) -> Iterator[Change]:
    """Yield the changes, expanding each `DocumentSaved` and `EventsImported` into its component changes.

    Only the last revision of a document is saved, so that the appends between its revisions can share a statement.
    """
    last = {each.saved.command.stream_id: each for each in changes if isinstance(each, DocumentSaved)}
    for change in changes:
        if isinstance(change, DocumentSaved):
            if change.appended is not None:
                yield change.appended
            if change is last[document_id := change.saved.command.stream_id]:
                yield SnapshotsDeleted(document_id, None)
                yield change.saved
        elif isinstance(change, EventsImported):
            yield from change.parts
        else:
            yield change


class Decision(msgspec.Struct, frozen=True, gc=False):
    """The outcome of an accepted command: the `change` to store (None if there is none), and the caller's `result`."""

    change: Change | None
    result: AppendedMany | SubscriptionResult | None


_NOTHING = Decision(None, None)
_REFUSED_IF_EARLY = (
    *(RollUpAndCut, RemoveRollUps, SetRollingRetention),
    *(ImportEvents, ReportProjection, RecreateSubscription),
)
"""Old journals may have these commands before their level. They were refused then, so a replay must refuse them too."""


def decide(
    state: StoreState,
    view: View,
    command: StoreCommand,
    clock_us: int,
    reading_us: int,
    *,
    level: int = LATEST_LEVEL,
) -> Decision:
    """Compute a command's effect at feature level `level`, and update `state`. Raises ShoalError to refuse it."""
    if isinstance(command, _REFUSED_IF_EARLY):
        require_level(level, command.level)
    if isinstance(command, AppendAndSave):
        return _append_and_save(state, view, command, clock_us, reading_us)
    if isinstance(command, ImportEvents):
        return _import(state, view, command, clock_us, reading_us)
    if isinstance(command, Append):
        return _append(state, view, command, clock_us, reading_us, level)
    if isinstance(command, CutStream | RemoveRollUps | PolicyCommand):
        return _retain(state, view, command, clock_us)
    match command:
        case DeleteStream():
            decision = _delete(state, view, command, clock_us, level)
        case SaveSnapshot():
            decision = _save_snapshot(state, view, command, clock_us)
        case DeleteSnapshots():
            decision = Decision(SnapshotsDeleted(command.stream_id, command.version), None)
        case CorrectTimes():
            decision = _correct(state, command)
        case _:
            decision = Decision(*decide_subscription(state, view, command, clock_us))
    return decision


def _correct(state: StoreState, command: CorrectTimes) -> Decision:
    before = state.corrections
    if command.new is not None:
        state.corrections = with_correction(before, command.new, state.position)
    # `back` is the id of a correction to take back.
    if command.back is not None:
        state.corrections = without_correction(state.corrections, command.back)
    return _NOTHING if state.corrections == before else Decision(TimesCorrected(before), None)


def next_epoch_us(state: StoreState, clock_us: int) -> int:
    """Return the next timestamp to assign: the leader's clock, but at least one microsecond after the previous one."""
    return max(state.epoch_us + 1, clock_us)


def _append(
    state: StoreState, view: View, command: Append, clock_us: int, reading_us: int, level: int
) -> Decision:
    writes: list[Write] = command.writes
    heads: list[Head | None] = []
    own_ids = False
    for write in writes:
        head = view.head(write.stream_id)
        if head is not None and head.tombstoned:
            raise StreamTombstoned(write.stream_id)
        heads.append(head)
        for event in write.events:
            if event.own_id:
                own_ids = True
                break
    freed: list[tuple[str, bytes | str]] = []
    # Only ids that the client has supplied are checked for duplicates. That comes before the expected versions, which a
    # repeat of a stored append would no longer meet.
    if own_ids:
        stored = [_stored_ids(view, write) for write in writes]
        if level >= DELETED_IDS_REFUSED:
            freed = _free_deleted_ids(state, command, heads, stored)
        if isinstance(command, AppendSkipping):
            duplicate = all_skipped(writes, stored, [*map(actual_version, heads)])
            writes = without_known(writes, stored)
        else:
            duplicate = duplicate_of(
                writes, stored, lambda stream_id: actual_version(view.head(stream_id)), level
            )
        if duplicate is not None:
            return Decision(None, duplicate)
    for write, head in zip(writes, heads):  # noqa: B905 - equal lengths; `strict` is slow
        if write.expected_version != ANY_VERSION:
            check_expected_version(write, head)
    if command.condition is not None:
        _check_condition(view, command.condition)
    if isinstance(command, AppendSkipping):  # AppendSkipping may have several writes to the same stream
        heads = [*successive_heads(writes, heads)]
    decision = _record(state, writes, heads, next_epoch_us(state, clock_us), reading_us)
    # `writes` is another list only after `without_known`. The result then also counts the skipped events.
    if writes is not command.writes and isinstance(decision.result, AppendedMany):
        decision = Decision(decision.change, with_skipped(decision.result, command.writes, writes))
    if freed and isinstance(decision.change, RowsAppended):
        return Decision(msgspec.structs.replace(decision.change, freed=freed), decision.result)
    return decision


def _append_and_save(
    state: StoreState, view: View, command: AppendAndSave, clock_us: int, reading_us: int
) -> Decision:
    """Apply an `AppendAndSave`, which stores events and an internal document atomically.

    An event id that is already stored is an error, and is never treated as a retry.
    """
    document = command.document
    if (revision := view.revision(document.stream_id)) != document.version - 1:
        raise WrongExpectedVersion(document.stream_id, document.version - 1, revision)
    writes: list[Write] = [*command.writes]
    heads = _writable_heads(view, writes)
    stored = [_stored_ids(view, write) for write in writes]
    freed = _free_deleted_ids(state, command, heads, stored)
    for write, found in zip(writes, stored, strict=True):
        for event, taken in zip(write.events, found, strict=True):
            if taken is not None:
                raise EventIdReused(write.stream_id, unpack(event.event_id))
    epoch_us = next_epoch_us(state, clock_us)
    rows = _record(state, writes, [*successive_heads(writes, heads)], epoch_us, reading_us).change
    appended = msgspec.structs.replace(rows, freed=freed) if isinstance(rows, RowsAppended) else None
    return Decision(DocumentSaved(SnapshotSaved(document, epoch_us), appended), None)


def _writable_heads(view: View, writes: Sequence[Write]) -> list[Head | None]:
    heads = [view.head(write.stream_id) for write in writes]
    for write, head in zip(writes, heads, strict=True):
        if head is not None and head.tombstoned:
            raise StreamTombstoned(write.stream_id)
    return heads


def _import(state: StoreState, view: View, command: ImportEvents, clock_us: int, reading_us: int) -> Decision:
    """Apply an `ImportEvents`. Nothing changes `state` before the last check has passed."""
    sent: list[Write] = [*command.writes]
    heads = _writable_heads(view, sent)
    stored = [_stored_ids(view, write) for write in sent]
    freed = _free_deleted_ids(state, command, heads, stored)
    writes: list[Write] = [*map(unknown_events, command.writes, stored, heads)]
    for write, head in zip(writes, heads, strict=True):
        if write.events and write.expected_version != ANY_VERSION:
            check_expected_version(write, head)
    returned = _returning(state, command.writes, heads)
    epoch_us = next_epoch_us(state, clock_us)
    cuts = _skip_versions(state, view, command, {each.stream_id for each in writes if each.events}, epoch_us)
    skipped_to = max((each.removed.position for each in cuts), default=0)
    cut_heads = {each.stream_id: each.head for each in cuts}
    heads = [cut_heads.get(write.stream_id, head) for write, head in zip(writes, heads, strict=True)]
    recorded = _record(state, writes, [*successive_heads(writes, heads)], epoch_us, reading_us)
    result = cast("AppendedMany", recorded.result)
    parts: list[StreamCut | NamesRemoved | RowsAppended] = [*cuts]
    rows: list[Row] = []
    if isinstance(recorded.change, RowsAppended):
        rows = recorded.change.rows
        parts.append(msgspec.structs.replace(recorded.change, freed=freed, returned=returned))
        result = with_skipped(result, sent, writes) if any(map(any, stored)) else result
    elif sent:
        result = all_skipped(sent, stored, [*map(actual_version, heads)]) or result
    # Without a missing beginning, the names count as removed at the store's first position. A repeated import thus does
    # not stop the readers that have passed them. An empty store has no position for them.
    position = skipped_to or min(1, state.position)
    if position and (command.removed_types or command.removed_tags):
        names = (dict.fromkeys(each, position) for each in (command.removed_types, command.removed_tags))
        parts.append(NamesRemoved(Removed(position, *names)))
    return Decision(EventsImported(parts) if parts else None, imported(result, stored, rows))


def _returning(state: StoreState, writes: Sequence[TimedWrite], heads: Sequence[Head | None]) -> list[str]:
    """Return the streams to which the writes may bring back deleted events whose ids have expired.

    Only the times then show that: an event has happened before the stream's latest removal.
    """
    found = []
    for write, head in zip(writes, heads, strict=True):
        if head and head.recreated_from and head.deletion and _known_from(state, head):
            removed_us = head.deletion.epoch_us
            if any(each.occurred_us is not None and each.occurred_us < removed_us for each in write.events):
                found.append(write.stream_id)
    return found


def _skip_versions(
    state: StoreState, view: View, command: ImportEvents, growing: Collection[str], epoch_us: int
) -> list[StreamCut]:
    """Move those of the `growing` streams that have no events to their beginnings, and advance `state`."""
    cuts = []
    for stream_id, wanted in command.beginnings.items():
        if stream_id not in growing or (head := view.head(stream_id) or Head(NO_STREAM)).live:
            continue
        after = begun(head, wanted, state.position, epoch_us, state.deleted_ids)
        if after is not None and after.deletion is not None:
            state.position += after.version - head.version
            state.deleted_ids = after.deletion.total
            cuts.append(StreamCut(stream_id, after, Removed(state.position if wanted.is_shortened else 0)))
    return cuts


def _record(
    state: StoreState, writes: list[Write], heads: list[Head | None], epoch_us: int, reading_us: int
) -> Decision:
    """Turn accepted writes into rows, and advance `state`. `heads` has each stream's head before its write.

    `epoch_us` is the store's timestamp, which never goes back. `reading_us` is the leader's estimate of the real time.
    """
    rows: list[Row] = []
    own: list[bool] = []
    new_heads: list[tuple[str, Head]] = []
    results: list[Appended] = []
    position = state.position
    time_us = happened_us(reading_us, epoch_us)
    for write, head in zip(writes, heads):  # noqa: B905 - equal lengths; `strict` is slow
        stream_id = write.stream_id
        if not write.events:
            actual = NO_STREAM if head is None else head.actual
            results.append(Appended(stream_id, actual + 1, actual, position, False))  # noqa: FBT003
            continue
        first = 0 if head is None else head.version + 1
        version = first
        for event in write.events:
            position += 1
            tags = event.tags
            rows.append(
                (
                    stream_id,
                    version,
                    position,
                    event.event_id,
                    event.event_type,
                    epoch_us,
                    event.data,
                    event.content_type,
                    event.metadata,
                    event.metadata_type,
                    encode_tags(tags) if tags else None,
                    time_us,
                    event.occurred_us,
                )
            )
            own.append(event.own_id)
            version += 1
        visible_from, deletion = (0, None) if head is None else (head.visible_from, head.deletion)
        new_heads.append((stream_id, Head(version - 1, visible_from, False, deletion)))  # noqa: FBT003
        results.append(Appended(stream_id, first, version - 1, position, False))  # noqa: FBT003
    if not rows:
        return Decision(None, AppendedMany(position, results))
    state.position = position
    state.epoch_us = epoch_us
    return Decision(RowsAppended(rows, own, new_heads, reading_us), AppendedMany(position, results))


def _check_condition(view: View, condition: Condition) -> None:
    hit = view.first_match(condition.query, condition.after)
    if hit is not None:
        raise ConditionFailed(hit, lost=view.is_lost(hit))
    hit = view.removed_match(condition.query, condition.after)
    if hit is not None:
        raise ConditionFailed(hit, removed=True)


def _stored_ids(view: View, write: Write) -> StoredIds:
    return [view.stored_id(write.stream_id, e.event_id) if e.own_id else None for e in write.events]


def _free_deleted_ids(
    state: StoreState, command: Append, heads: list[Head | None], stored: list[StoredIds]
) -> list[tuple[str, bytes | str]]:
    """Find the appended event ids that belong to deleted events but may be reused, and return them.

    They are also cleared from `stored`, so that they do not count as duplicates.

    - An id may be reused if it has expired, or if the command's `reuse_ids` names the stream's latest deletion.
    - Any other id from a deleted stream raises EventDeleted, so that a late retry cannot undo the delete.
    - Ids of events trimmed from the beginning of a stream stay in `stored`, and count as ordinary duplicates.
    """
    reuse_ids = (isinstance(command, AppendExtended) and command.reuse_ids) or [None] * len(command.writes)
    freed: list[tuple[str, bytes | str]] = []
    for write, head, found, reused in zip(command.writes, heads, stored, reuse_ids, strict=True):
        if head is None or head.visible_from == 0:
            continue
        # The versions below `recreated_from` were deleted, and those from there to `visible_from` were trimmed. Below
        # `known_from`, the ids of both kinds have expired.
        known_from = _known_from(state, head)
        for place, each in enumerate(found):
            if each is None or each.version >= head.visible_from:
                continue
            event = write.events[place]
            if each.version >= max(known_from, head.recreated_from):
                found[place] = removed_duplicate(event, each)
                continue
            event_id = event.event_id
            # `reuse_ids` names a deletion by the last version that it deleted.
            if each.version >= known_from and reused != head.recreated_from - 1:
                raise EventDeleted(write.stream_id, unpack(event_id), head.recreated_from - 1)
            found[place] = None
            freed.append((write.stream_id, event_id))
    return freed


def _known_from(state: StoreState, head: Head) -> int:
    """Return the stream's oldest version whose event id still counts in duplicate checks. Older ids may be reused."""
    if head.deletion is None:
        return 0
    return head.deletion.first_known(head.visible_from, state.epoch_us, state.deleted_ids)


def _delete(state: StoreState, view: View, command: DeleteStream, clock_us: int, level: int) -> Decision:
    head = view.head(command.stream_id)
    actual = actual_version(head)
    if command.expected_version != ANY_VERSION:
        check_expected_version(Write(command.stream_id, command.expected_version, []), head)
    if head is None:
        if not command.hard:
            return _NOTHING
        return Decision(StreamDeleted(command.stream_id, Head(-1, 0, tombstoned=True)), None)
    if head.tombstoned or (actual == NO_STREAM and not command.hard):
        return _NOTHING
    deletion = None
    if not command.hard and level >= DELETED_IDS_REFUSED:
        epoch_us = max(state.epoch_us, clock_us)
        end = most_ids = head.version + 1
        if level >= IMPORTS and (last := head.deletion) is not None:
            most_ids = end - head.visible_from + last.total - last.before_known(head.visible_from)
        deletion = delete(_known_from(state, head), end, epoch_us, state.deleted_ids, most_ids)
        state.deleted_ids = deletion.total
    # The first readable version moves beyond the last one. A recreated stream continues with that version.
    after = Head(head.version, head.version + 1, command.hard, deletion)
    return Decision(StreamDeleted(command.stream_id, after), None)


def _retain(
    state: StoreState, view: View, command: CutStream | RemoveRollUps | PolicyCommand, clock_us: int
) -> Decision:
    """Compute the effect of a command that removes old events or roll-ups, or changes the retention policies."""
    if isinstance(command, CutStream):
        return _cut(state, view, command, clock_us)
    if isinstance(command, RemoveRollUps):
        head = require_live(command.stream_id, view.head(command.stream_id))
        change = change_of(command, head, state.roll_up_removals)
        state.roll_up_removals += 1
        return Decision(change, None)
    intervals = {**state.roll_up_ms}
    if isinstance(command, SetRetention):
        state.policies = with_policy(state.policies, from_stored(command.policy))
        if isinstance(command, SetRollingRetention):
            intervals[command.policy.name] = command.roll_up_ms
    else:
        state.policies = without_policy(state.policies, command.name)
    # This drops the intervals of removed policies, and those that were ended with 0.
    state.roll_up_ms = {each.name: ms for each in state.policies if (ms := intervals.get(each.name, 0)) > 0}
    return Decision(PoliciesChanged(state.policies), None)


def _cut(state: StoreState, view: View, command: CutStream, clock_us: int) -> Decision:
    """Remove the oldest events of a stream. The stream's last event is never removed."""
    head = require_live(command.stream_id, view.head(command.stream_id))
    before = command.before_version
    if not head.visible_from < before <= head.version:
        return _NOTHING
    roll_ups = _rolled_up(state, command, head)
    epoch_us = max(state.epoch_us, clock_us)
    removal = cut(head.deletion, head.visible_from, head.recreated_from, before, epoch_us, state.deleted_ids)
    state.deleted_ids = removal.total
    after = Head(head.version, before, deletion=removal)
    return Decision(StreamCut(command.stream_id, after, command.removed, roll_ups), None)


def _rolled_up(state: StoreState, command: CutStream, head: Head) -> RollUpsChanged | None:
    """Return the roll-ups that a cut stores. Raises Outdated unless they are those that the policies demand."""
    # The command brings its roll-ups along, and the policies may have changed since they were computed.
    demanded_ms = roll_up_ms_of(state.policies, state.roll_up_ms, command.stream_id)
    given_ms = command.roll_up_ms if isinstance(command, RollUpAndCut) else None
    if given_ms != demanded_ms and not isinstance(command, CutSkippingRollUps):
        raise Outdated
    return change_of(command, head, state.roll_up_removals) if isinstance(command, RollUpAndCut) else None


def _save_snapshot(state: StoreState, view: View, command: SaveSnapshot, clock_us: int) -> Decision:
    """Return the state change that stores a snapshot.

    The stream or version need not exist yet, but must not have been deleted. Events appended afterwards get a later
    timestamp than the snapshot. A reader can therefore tell whether a snapshot was saved before the event at its
    version existed.
    """
    head = view.head(command.stream_id)
    if head is not None and command.version < require_live(command.stream_id, head).recreated_from:
        raise InvalidRequest(
            f"version {command.version} was deleted: the stream now begins at version {head.recreated_from}",
            pointer="version",
        )
    state.epoch_us = max(state.epoch_us, clock_us)
    return Decision(SnapshotSaved(command, state.epoch_us), None)
