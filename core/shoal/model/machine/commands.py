"""The commands that journal entries carry to the state machine, and their codec.

An entry is one byte with the codec's version, followed by a `Proposal` in msgpack. Each command is a tagged array.

Add new fields at the end and with a default, so that older entries can be decoded. A release refuses entries that it
does not understand, so a new field needs a new command, whose `level` is the latest feature level.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.machine.feature_levels import FIRST_LEVEL
from shoal.model.machine.removed_positions import Removed
from shoal.model.time.corrections import Correction
from shoal.security.tokens import Token
from shoal.types import (
    ArchivingPolicy,
    Beginning,
    Condition,
    PausingOptions,
    RetentionPolicy,
    SubscriptionOptions,
    SubscriptionType,
)

CODEC_VERSION = 1

if TYPE_CHECKING:
    EventId = bytes | str
else:
    EventId = Any  # msgspec does not support `bytes | str`. Any works, since msgpack records the type.


class _Logged(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base of every structure in a log entry: it is encoded as an array, and unknown fields are refused."""


class _Command(_Logged, frozen=True):
    """The base of every command. `CommandQueue.put` refuses a command until the cluster has reached its `level`."""

    level: ClassVar[int] = FIRST_LEVEL


class ProposedEvent(_Logged, frozen=True):
    """An event with checked and encoded payloads, but no version, position or store time yet.

    `event_id` is 16 bytes for a canonical UUID, and a string otherwise. `own_id` is true if the caller supplied the id;
    only such an id can be a duplicate. A content type of None means application/json.
    """

    occurred_us: ClassVar[int | None] = None

    event_id: EventId
    own_id: bool
    event_type: str
    data: bytes
    content_type: str | None = None
    metadata: bytes | None = None
    metadata_type: str | None = None
    tags: list[str] | None = None


class TimedEvent(ProposedEvent, frozen=True):
    """An event that can carry a timestamp supplied by its sender. Used only in `AppendExtended`."""

    occurred_us: int | None = None  # type: ignore[misc]


class Write(_Logged, frozen=True):
    """One stream's part of an append."""

    stream_id: str
    expected_version: int
    events: list[ProposedEvent]


class TimedWrite(Write, frozen=True):
    """A `Write` to one stream whose events may carry timestamps from their sender. Used in `AppendExtended`."""

    events: list[TimedEvent]  # type: ignore[assignment]


class Append(_Command, frozen=True, tag=1):
    """Append to one or several streams, all or nothing."""

    store: str
    writes: list[Write]
    condition: Condition | None = None


class AppendExtended(Append, frozen=True, tag=14):
    """An append that has timestamps from its sender, or reuses ids of deleted events.

    `reuse_ids` has one element per write. To allow a write to reuse ids, set its element to the version of the stream's
    last deleted event. None forbids reuse.
    """

    level: ClassVar[int] = 2

    writes: list[TimedWrite]  # type: ignore[assignment]
    reuse_ids: list[int | None] = []


class AppendSkipping(AppendExtended, frozen=True, tag=23):
    """An append that skips events which are already stored in their streams."""

    level: ClassVar[int] = 3


class FirstVersion(_Logged, frozen=True):
    """The version that a copied event has in its original. `is_shortened` says that the copy lacks earlier events."""

    version: int
    is_shortened: bool


class ImportEvents(AppendSkipping, frozen=True, tag=30):
    """Append copies of another store's events in their order, and skip those that are known.

    `writes` may be empty, and may name a stream more than once. A stream without events begins as its item in
    `beginnings` says. `removed_types` and `removed_tags` are names that the other store's removed events had.
    """

    level: ClassVar[int] = 9

    beginnings: dict[str, FirstVersion] = {}
    removed_types: list[str] = []
    removed_tags: list[str] = []


def append_command(
    store: str,
    writes: list[Write],
    condition: Condition | None,
    reuse_ids: Sequence[int | None],
    *,
    skip_known: bool = False,
) -> Append:
    """Return the simplest command type that supports this append's options.

    `reuse_ids` is either empty or has one value for each write.
    """
    reuses_ids = any(each is not None for each in reuse_ids)
    if skip_known or reuses_ids or has_own_times(writes):
        return (AppendSkipping if skip_known else AppendExtended)(
            store, [_timed(write) for write in writes], condition, [*reuse_ids] if reuses_ids else []
        )
    return Append(store, writes, condition)


def has_own_times(writes: Sequence[Write]) -> bool:
    """Return whether any event carries a timestamp supplied by its sender."""
    return any(event.occurred_us is not None for write in writes for event in write.events)


def _timed(write: Write) -> TimedWrite:
    events = [
        event if isinstance(event, TimedEvent) else TimedEvent(*msgspec.structs.astuple(event))
        for event in write.events
    ]
    return TimedWrite(write.stream_id, write.expected_version, events)


class DeleteStream(_Command, frozen=True, tag=2):
    """Delete a stream. After a `hard` delete, it can never be appended to again."""

    store: str
    stream_id: str
    expected_version: int
    hard: bool


class SaveSnapshot(_Command, frozen=True, tag=3):
    """Save a client's snapshot."""

    store: str
    stream_id: str
    version: int
    data: bytes
    content_type: str | None = None
    metadata: bytes | None = None
    metadata_type: str | None = None


class AppendAndSave(AppendExtended, frozen=True, kw_only=True, tag=22):
    """Atomically append events and replace `document`, a snapshot for internal use.

    The command succeeds only if `document.version` is one higher than the stored document's version. `writes` may be
    empty, and may name a stream more than once. If `urgent` is set, the command is accepted even while the disk is
    full.
    """

    level: ClassVar[int] = 2

    document: SaveSnapshot
    urgent: bool = False


class DeleteSnapshots(_Command, frozen=True, tag=4):
    """Delete one snapshot of a stream, or all of its snapshots if `version` is None."""

    store: str
    stream_id: str
    version: int | None = None


class CreateStore(_Command, frozen=True, tag=5):
    """Create a store. Does nothing if it exists."""

    store: str


class DropStore(_Command, frozen=True, tag=6):
    """Drop a store with all its events. Does nothing if it does not exist."""

    store: str


StoredType = Literal[SubscriptionType, "projection"]
"""Only `ReportProjection` makes the type `projection`. Its selector is a `shoal.model.reads.selection.Selection`."""


class Definition(_Logged, frozen=True):
    """The validated definition of a subscription. `selector` is JSON. `start_from` is kept as the caller gave it."""

    type: StoredType
    selector: bytes
    start_from: Beginning | int


class CreateSubscription(_Command, frozen=True, tag=7):
    """Create a subscription, or do nothing if it exists with the same definition and options.

    That comparison covers only the options named in `given`, which are those that the caller set explicitly.
    """

    store: str
    name: str
    definition: Definition
    options: SubscriptionOptions
    given: list[str]


class RecreateSubscription(CreateSubscription, frozen=True, tag=32):
    """Create an output's subscription in place of its present one, if it has any."""

    level: ClassVar[int] = 9


class ChangeSubscription(_Command, frozen=True, tag=8):
    """Replace the subscription options that `given` names, and keep the other options.

    `created_us`, if set, must equal the subscription's creation time. This protects a newer subscription of the same
    name. The same rule holds for every command that has this field.
    """

    store: str
    name: str
    options: SubscriptionOptions
    given: list[str]
    created_us: int | None = None


class ChangeSelector(ChangeSubscription, frozen=True, tag=29):
    """A `ChangeSubscription` that also replaces the selector, and keeps the progress."""

    level: ClassVar[int] = 5

    selector: bytes = b"null"


class CreatePausingSubscription(CreateSubscription, frozen=True, tag=36):
    """A `CreateSubscription` that names `stall_after_ms`."""

    level: ClassVar[int] = 10

    options: PausingOptions


class ChangePausingSubscription(ChangeSubscription, frozen=True, tag=37):
    """A `ChangeSubscription` that names `stall_after_ms`."""

    level: ClassVar[int] = 10

    options: PausingOptions


class ChangePausingSelector(ChangeSelector, frozen=True, tag=38):
    """A `ChangeSelector` that names `stall_after_ms`."""

    level: ClassVar[int] = 10

    options: PausingOptions


class DeleteSubscription(_Command, frozen=True, tag=9):
    """Delete a subscription and its parked events. If `of_type` is set, the subscription must have that type."""

    store: str
    name: str
    of_type: StoredType | None = None
    created_us: int | None = None


class Parked(_Logged, frozen=True):
    """An event to park after `attempts` failures. `replaying` is true while the event is being redelivered."""

    position: int
    stream_id: str
    reason: str
    attempts: int
    replaying: bool = False


class Settle(_Command, frozen=True, tag=10):
    """Record a batch of acknowledged, skipped and parked events of a subscription.

    - `checkpoint` is the new checkpoint, and `settled` lists the finished positions beyond it.
    - `park` lists the events to park, and `unpark` the positions to remove from the parked events.
    - `attempts` lists (position, failure count) pairs.
    - `generation` changes at each reset of the subscription. A command with an outdated value is refused.
    """

    store: str
    name: str
    generation: int
    checkpoint: int
    settled: list[int] = []
    park: list[Parked] = []
    unpark: list[int] = []
    attempts: list[tuple[int, int]] = []


class ReplayParked(_Command, frozen=True, tag=11):
    """Mark the parked events at `positions` for redelivery."""

    store: str
    name: str
    generation: int
    positions: list[int]


class ResetSubscription(_Command, frozen=True, tag=12):
    """Move a subscription to a position or to either end of the store, and drop parked events after that point."""

    store: str
    name: str
    to: Beginning | int
    created_us: int | None = None


class ReportProjection(_Command, frozen=True, tag=31):
    """Create or move the subscription that mirrors a projection's tables."""

    level: ClassVar[int] = 9

    store: str
    name: str
    selector: bytes
    position: int


class ChangeTokens(_Command, frozen=True, tag=13):
    """Add the access tokens in `made` and revoke the ids in `revoked`, on all nodes."""

    level: ClassVar[int] = 2

    made: list[Token]
    revoked: list[str]

    @property
    def store(self) -> str:
        """Empty, because tokens belong to no store."""
        return ""


CatalogCommand = CreateStore | DropStore | ChangeTokens
"""The commands that change the catalogue (the list of stores, and the tokens) instead of a store's content."""


class ExtendLeases(_Command, frozen=True, tag=15):
    """Record the positions whose leases were extended, so that the next leader honours them."""

    level: ClassVar[int] = 2

    store: str
    name: str
    generation: int
    positions: list[int]


class CutStream(_Command, frozen=True, tag=16):
    """Remove the events of a stream before `before_version` (exclusive).

    `removed` summarises the removed events, so that append conditions can still be checked against them.
    """

    level: ClassVar[int] = 2

    store: str
    stream_id: str
    before_version: int
    removed: Removed


RollUpKey = tuple[int, int]
"""The `start_us` and `interval_us` that identify a row among the roll-ups of a stream."""


class RollUpRow(_Logged, frozen=True):
    """The roll-ups of a run of intervals, from `start_us` up to but excluding `end_us`."""

    start_us: int
    interval_us: int
    end_us: int
    data: bytes

    @property
    def key(self) -> RollUpKey:
        """What identifies the row in its stream."""
        return self.start_us, self.interval_us


class RollUpAndCut(CutStream, frozen=True, tag=25):
    """Cut a stream, delete its roll-ups in `dropped` and store `rows`, all or nothing.

    `first_version`, `removals` and `roll_up_ms` are the stream's first readable version, `StoreState.roll_up_removals`
    and the stream's interval, from before the sender read the events and rows. If one differs, the command is refused.
    """

    level: ClassVar[int] = 4

    first_version: int
    removals: int
    roll_up_ms: int
    rows: list[RollUpRow]
    dropped: list[RollUpKey] = []


class CutSkippingRollUps(CutStream, frozen=True, tag=26):
    """Cut a stream without rolling it up, even if a policy demands that."""

    level: ClassVar[int] = 4


class RemoveRollUps(_Command, frozen=True, tag=27):
    """Delete a stream's roll-ups in `dropped`, and store `rows`, which are what remains of partly removed ones.

    `first_version` and `removals` are as in `RollUpAndCut`.
    """

    level: ClassVar[int] = 4

    store: str
    stream_id: str
    first_version: int
    removals: int
    dropped: list[RollUpKey]
    rows: list[RollUpRow] = []


class CorrectTimes(_Command, frozen=True, tag=17):
    """Add or remove a correction of event times.

    To add a correction, pass it as `new`. To remove a correction, pass its id as `back`.
    """

    level: ClassVar[int] = 2

    store: str
    new: Correction | None = None
    back: str | None = None


class SetRetention(_Command, frozen=True, tag=20):
    """Add a retention policy, or replace the existing policy with the same name."""

    level: ClassVar[int] = 2

    store: str
    policy: RetentionPolicy


class SetArchivingRetention(SetRetention, frozen=True, tag=24):
    """A `SetRetention` whose policy names an archive."""

    level: ClassVar[int] = 3

    policy: ArchivingPolicy


class SetRollingRetention(SetArchivingRetention, frozen=True, tag=28):
    """A `SetRetention` that also sets the interval of the policy's roll-ups, or ends them with 0.

    The other commands that set a policy leave its roll-ups as they are.
    """

    level: ClassVar[int] = 4

    roll_up_ms: int


def retention_command(store: str, policy: RetentionPolicy, roll_up_ms: int | None = None) -> SetRetention:
    """Return the simplest command that sets the policy. A `roll_up_ms` of None keeps its roll-ups, and 0 ends them."""
    if roll_up_ms is not None:
        fields = (getattr(policy, name) for name in ArchivingPolicy.__struct_fields__)
        return SetRollingRetention(store, ArchivingPolicy(*fields), roll_up_ms)
    if isinstance(policy, ArchivingPolicy):
        return SetArchivingRetention(store, policy)
    return SetRetention(store, policy)


class RemoveRetention(_Command, frozen=True, tag=21):
    """Remove a retention policy."""

    level: ClassVar[int] = 2

    store: str
    name: str


SubscriptionCommand = (
    CreateSubscription
    | ChangeSubscription
    | DeleteSubscription
    | Settle
    | ReplayParked
    | ResetSubscription
    | ExtendLeases
    | ReportProjection
)
Command = (
    Append
    | AppendExtended
    | AppendSkipping
    | ImportEvents
    | AppendAndSave
    | DeleteStream
    | SaveSnapshot
    | DeleteSnapshots
    | CreateStore
    | DropStore
    | CreateSubscription
    | RecreateSubscription
    | ChangeSubscription
    | ChangeSelector
    | CreatePausingSubscription
    | ChangePausingSubscription
    | ChangePausingSelector
    | DeleteSubscription
    | Settle
    | ReplayParked
    | ResetSubscription
    | ChangeTokens
    | ExtendLeases
    | CutStream
    | RollUpAndCut
    | CutSkippingRollUps
    | RemoveRollUps
    | CorrectTimes
    | SetRetention
    | SetArchivingRetention
    | SetRollingRetention
    | RemoveRetention
    | ReportProjection
)


class Origin(_Logged, frozen=True):
    """Identifies a command that was forwarded to the leader.

    `place` is the command's index in its log entry, `node_id` is the sender, and `number` is the sender's sequence
    number for the command.
    """

    place: int
    node_id: str
    number: int


class StateDigest(_Logged, frozen=True):
    """A digest of the leader's state just after it applied log entry `index`. The next log entry carries it."""

    index: int
    digest: int
    form: int = 1
    """The version of the digest's format. A node ignores a digest whose format differs from its own."""


class Proposal(_Logged, frozen=True):
    """One log entry: a list of commands, and two timestamps from the leader (see shoal.model.time.event_time).

    `clock_us` is the timestamp by which events are ordered. `reading_us` is the leader's best estimate of the
    wall-clock time. In entries written by shoal's first release, `reading_us` is the uncorrected system clock.

    `origins` identifies the commands that other nodes forwarded to the leader. `digest` lets nodes compare their state
    with the leader's, and does not affect how the commands are applied.
    """

    clock_us: int
    reading_us: int
    commands: list[Command]
    origins: list[Origin] = []
    digest: StateDigest | None = None


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Proposal)
_VERSION_BYTE = bytes((CODEC_VERSION,))


class CodecError(ValueError):
    """The bytes are not a proposal that this release can read."""


def encode(proposal: Proposal) -> bytes:
    """Encode a proposal as the payload of a journal record."""
    return _VERSION_BYTE + _encoder.encode(proposal)


def decode(payload: bytes | memoryview) -> Proposal:
    """The proposal in a journal record. Raises CodecError for any other input."""
    if not payload or payload[0] != CODEC_VERSION:
        found = payload[0] if payload else None
        raise CodecError(f"entry has codec version {found}, this release reads {CODEC_VERSION}")
    try:
        return _decoder.decode(memoryview(payload)[1:])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CodecError(f"entry cannot be decoded: {error}") from error


# In msgpack, these are an array of 5 or 2 items, the command's tag, and the first byte of a string (the store's name).
_ERASING = (re.compile(rb"\x95\x02[\xa1-\xbf\xd9]"), re.compile(rb"\x92\x06[\xa1-\xbf\xd9]"))
"""How an encoded `DeleteStream` and `DropStore` begin. Most entries have neither, and so need not be decoded."""


def erases(payload: bytes) -> bool:
    """Return whether a journal record has a hard delete, or drops a store."""
    # This runs for each record, and a list costs fewer calls than `any` with a generator.
    if not [pattern for pattern in _ERASING if pattern.search(payload)]:
        return False
    try:
        commands = decode(payload).commands
    except CodecError:  # reported when the entry is applied
        return False
    return any(
        isinstance(each, DropStore) or (isinstance(each, DeleteStream) and each.hard) for each in commands
    )


def check_decodable(command: Command) -> None:
    """Raise InvalidRequest if the command could not be read back from the log.

    Encoding does not check the types of fields. An entry with a wrong type would stop every node that reads it.
    """
    try:
        decode(encode(Proposal(0, 0, [command])))
    except (ValueError, TypeError, OverflowError) as error:
        raise InvalidRequest(f"an argument has the wrong type: {error}") from error
