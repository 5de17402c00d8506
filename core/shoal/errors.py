"""All errors that users of shoal can get, as one tree.

    ShoalError
    ├── InvalidRequest            invalid-request        the caller's mistake, with a pointer to the field
    │   ├── BodyTooLarge          body-too-large
    │   ├── UnsupportedMediaType  unsupported-media-type
    │   └── NotAcceptable         not-acceptable
    ├── WrongExpectedVersion      wrong-expected-version
    ├── ConditionFailed           condition-failed
    ├── EventIdReused             event-id-reused
    ├── OtherHistory              other-history          the store was restored, recovered or made anew
    ├── EventDeleted              event-deleted          the event of that id was deleted with its stream
    ├── StreamNotFound            stream-not-found
    ├── StreamTombstoned          stream-tombstoned
    ├── BeginningRemoved          beginning-removed      an aggregate would lack the events that were removed
    ├── Ambiguous                 ambiguous
    ├── NotFound                  not-found
    ├── AlreadyExists             already-exists
    ├── LeaseExpired              lease-expired
    ├── Unauthorized              unauthorized
    ├── Forbidden                 forbidden
    ├── EnrolmentRefused          enrolment-refused      a board asked for a certificate and gets none
    ├── Unavailable               (the store's state, not the request; retryable)
    │   ├── TooBusy               too-busy
    │   ├── DiskFull              disk-full
    │   ├── NoLeader              no-leader
    │   ├── NoQuorum              no-quorum
    │   ├── ShuttingDown          shutting-down
    │   ├── Timeout               timeout
    │   │   └── OutcomeUnknown    outcome-unknown        (client side: no answer says whether it was stored)
    │   └── Unreachable           unreachable            (client side: no board answered)
    ├── StorageError              storage-error          the stored files cannot be used
    │   ├── JournalCorrupt        journal-corrupt
    │   ├── DatabaseCorrupt       database-corrupt
    │   ├── StateDiverged         state-diverged         the databases differ from the leader's
    │   ├── TransferRefused       transfer-refused       a part of a raft_snapshot is not the expected one
    │   └── DataDirLocked         data-dir-locked
    ├── ConfigError               config-error
    ├── OtherProcess              other-process          the store was opened before the process was forked
    └── InternalError             internal-error

A released `code` never changes, because programs compare it. `facts` are the additional fields of a problem document,
besides `code`, `title` and `detail`.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from typing import Any, ClassVar, Final, Literal

Outcome = Literal["not-applied", "applied", "unknown"]


class ShoalError(Exception):
    """Base of all errors raised by shoal. `str(error)` is one sentence for a person."""

    code: ClassVar[str] = "internal-error"
    title: ClassVar[str] = "Something went wrong"
    retryable: ClassVar[bool] = False

    def __init__(self, detail: str = "", *, outcome: Outcome = "not-applied", **facts: Any) -> None:
        super().__init__(detail or self.title)
        self.detail = detail or self.title
        self.outcome: Outcome = outcome
        self.facts = facts


class InvalidRequest(ShoalError):
    """The request is malformed. `pointer` names the field (a JSON pointer or the name of a parameter)."""

    code = "invalid-request"
    title = "The request is not valid"

    def __init__(self, detail: str, *, pointer: str = "", **facts: Any) -> None:
        super().__init__(detail, pointer=pointer, **facts)
        self.pointer = pointer


class BodyTooLarge(InvalidRequest):
    """A body, an event or a batch exceeds its limit."""

    code = "body-too-large"
    title = "The body is too large"


class UnsupportedMediaType(InvalidRequest):
    """This resource does not accept the request's Content-Type."""

    code = "unsupported-media-type"
    title = "The media type is not supported"


class NotAcceptable(InvalidRequest):
    """This resource cannot answer with any media type in the request's Accept header."""

    code = "not-acceptable"
    title = "No acceptable media type"


class WrongExpectedVersion(ShoalError):
    """The stream is not at the version that the caller expected. Nothing was stored."""

    code = "wrong-expected-version"
    title = "The stream is not at the expected version"

    def __init__(self, stream_id: str, expected: int, actual: int) -> None:
        super().__init__(
            f"stream {stream_id!r} is at version {actual}, expected {expected}",
            stream_id=stream_id,
            expected_version=expected,
            actual_version=actual,
        )
        self.stream_id = stream_id
        self.expected = expected
        self.actual = actual


class ConditionFailed(ShoalError):
    """An event after the given position matches the append's condition, or one that was `removed` may have."""

    code = "condition-failed"
    title = "The append's condition does not hold"

    def __init__(self, position: int, *, removed: bool = False) -> None:
        text = f"an event at position {position} matches the condition"
        if removed:
            text = (
                f"events up to position {position} were removed from the beginning of their streams, and the condition "
                f"may match some of them: decide by what is there now, then append after position {position} or later"
            )
        super().__init__(text, position=position)
        if removed:
            self.facts["removed"] = True
        self.position = position
        self.removed = removed


class EventIdReused(ShoalError):
    """The event id is already in the stream with other content, or only some events of the append are there."""

    code = "event-id-reused"
    title = "The event id is already used"

    def __init__(self, stream_id: str, event_id: str, *, other_content: bool = False) -> None:
        why = (
            "with other content: send the event as it was stored, or give it a new id"
            if other_content
            else "with other content or not together with the other events of this append: append the same events "
            "again as they were, give new ones new ids, or store only the new ones with skip_known"
        )
        super().__init__(
            f"event id {event_id!r} is already in stream {stream_id!r}, {why}",
            stream_id=stream_id,
            event_id=event_id,
        )
        self.stream_id = stream_id
        self.event_id = event_id


class OtherHistory(ShoalError):
    """The position belongs to another history of the store, in which it may stand for another event."""

    code = "other-history"
    title = "The position belongs to another history of the store"

    def __init__(self, expected_history: str, actual_history: str) -> None:
        super().__init__(
            f"the position belongs to history {expected_history[:40]!r} and the store to {actual_history!r}: it was "
            "restored from a backup, recovered on one board, or dropped and created again, and may lack events that "
            "were seen before. Connect anew, and read again from the beginning or from what the application knows",
            expected_history=expected_history,
            actual_history=actual_history,
        )
        self.expected_history = expected_history
        self.actual_history = actual_history


class EventDeleted(ShoalError):
    """The stream had an event with that id, which was deleted. Nothing was stored.

    `reuse_ids` identifies the deletion. An append that passes it stores the events anew, unless they were deleted
    again.
    """

    code = "event-deleted"
    title = "The event was deleted"

    def __init__(self, stream_id: str, event_id: str, reuse_ids: int | None = None) -> None:
        super().__init__(
            f"event {event_id!r} was in stream {stream_id!r} and was deleted with it, so this may be a late retry; to "
            f"store it anew on purpose, append it with reuse_ids={reuse_ids}",
            stream_id=stream_id,
            event_id=event_id,
            reuse_ids=reuse_ids,
        )
        self.stream_id = stream_id
        self.event_id = event_id
        self.reuse_ids = reuse_ids


class StreamNotFound(ShoalError):
    """The stream has no events, or it was deleted."""

    code = "stream-not-found"
    title = "The stream does not exist"

    def __init__(self, stream_id: str) -> None:
        super().__init__(f"stream {stream_id!r} does not exist", stream_id=stream_id)
        self.stream_id = stream_id


class StreamTombstoned(ShoalError):
    """The stream was deleted for ever."""

    code = "stream-tombstoned"
    title = "The stream was deleted for ever"

    def __init__(self, stream_id: str) -> None:
        super().__init__(f"stream {stream_id!r} was deleted for ever", stream_id=stream_id)
        self.stream_id = stream_id


class BeginningRemoved(ShoalError):
    """The stream's first events were removed, and no snapshot covers them.

    Folding the others would give a wrong state.
    """

    code = "beginning-removed"
    title = "The beginning of the stream was removed"

    def __init__(self, stream_id: str, first_version: int, detail: str = "") -> None:
        super().__init__(
            detail
            or f"stream {stream_id!r} begins at version {first_version}: the events before it were removed, and no "
            f"usable snapshot covers them. Save a snapshot of version {first_version - 1} or later if the state is "
            "known, or read the events that are there",
            stream_id=stream_id,
            first_version=first_version,
        )
        self.stream_id = stream_id
        self.first_version = first_version


class Ambiguous(ShoalError):
    """Several streams have an event with that id. `candidates` lists them."""

    code = "ambiguous"
    title = "More than one event answers to this id"


class NotFound(ShoalError):
    """The store, snapshot, event, route or other thing of that name does not exist."""

    code = "not-found"
    title = "Not found"


class AlreadyExists(ShoalError):
    """Something with that name exists and has another definition."""

    code = "already-exists"
    title = "It exists already"


class LeaseExpired(ShoalError):
    """A lease is no longer held, or never was, so nothing in the call was settled. `leases` names these leases."""

    code = "lease-expired"
    title = "The lease is not held any more"


class Unauthorized(ShoalError):
    """There is no token, or it is unknown."""

    code = "unauthorized"
    title = "A valid token is needed"


class Forbidden(ShoalError):
    """The token does not permit this."""

    code = "forbidden"
    title = "The token does not allow this"


class EnrolmentRefused(ShoalError):
    """A board has asked for its certificate and was refused. `reason` is a fixed word for programs."""

    code = "enrolment-refused"
    title = "The board was not enrolled"

    def __init__(self, detail: str = "", *, reason: str = "refused", **facts: Any) -> None:
        super().__init__(detail, reason=reason, **facts)
        self.reason = reason


class Unavailable(ShoalError):
    """The store cannot do this now. The request itself is valid."""

    code = "unavailable"
    title = "Not possible right now"
    retryable = True


class TooBusy(Unavailable):
    """A queue has reached its limit. Try again after `retry_after_ms`."""

    code = "too-busy"
    title = "Too many requests are waiting"


class DiskFull(Unavailable):
    """There is no room for another journal segment. Reads and deletes still work."""

    code = "disk-full"
    title = "The disk is full"


class NoLeader(Unavailable):
    """No leader is known."""

    code = "no-leader"
    title = "No leader is known"


class NoQuorum(Unavailable):
    """Too few members of the cluster are reachable to commit anything."""

    code = "no-quorum"
    title = "There is no quorum"


class ShuttingDown(Unavailable):
    """The node is shutting down and accepts no new requests."""

    code = "shutting-down"
    title = "The node is shutting down"


class Timeout(Unavailable):
    """There was no answer within the store's timeout. `outcome` says whether the request may have been applied."""

    code = "timeout"
    title = "No answer in time"


class OutcomeUnknown(Timeout):
    """A write was sent, and no answer says whether it was applied. It may also be applied later.

    `outcome` is always `unknown`, and `__cause__` is the last failure. For an append, `facts["event_ids"]` names the
    events. Look for them, or append them again with these ids, which never stores anything twice.
    """

    code = "outcome-unknown"
    title = "It is not known whether it was applied"

    def __init__(self, detail: str = "", **facts: Any) -> None:
        super().__init__(detail, **{**facts, "outcome": "unknown"})


class Unreachable(Unavailable):
    """No board answered (raised by the client)."""

    code = "unreachable"
    title = "No board answered"


class StorageError(ShoalError):
    """The data directory cannot be used as it is."""

    code = "storage-error"
    title = "The storage cannot be used"


class JournalCorrupt(StorageError):
    """A journal record that was already durable is damaged."""

    code = "journal-corrupt"
    title = "The journal is damaged"


class DatabaseCorrupt(StorageError):
    """The SQLite file is damaged."""

    code = "database-corrupt"
    title = "The database is damaged"


class StateDiverged(StorageError):
    """This node's state differs from the leader's after the same log entries, so its data must not be used."""

    code = "state-diverged"
    title = "The state differs from the leader's"


class TransferRefused(StorageError):
    """A part of a raft_snapshot is not the expected one. The existing data is unchanged."""

    code = "transfer-refused"
    title = "The raft_snapshot was refused"
    retryable = True


class DataDirLocked(StorageError):
    """Another process is using the data directory."""

    code = "data-dir-locked"
    title = "The data directory is in use"


class ConfigError(ShoalError):
    """A configuration value cannot be used. `key` names it."""

    code = "config-error"
    title = "The configuration is not valid"

    def __init__(self, key: str, detail: str) -> None:
        super().__init__(f"{key}: {detail}", key=key)
        self.key = key


class OtherProcess(ShoalError):
    """The store was opened before this process was forked, and cannot be used in the child process."""

    code = "other-process"
    title = "The store belongs to another process"


class InternalError(ShoalError):
    """A defect in shoal, or an answer that the client could not understand."""

    code = "internal-error"
    title = "Internal error"


def _tree(root: type[ShoalError]) -> Iterator[type[ShoalError]]:
    for child in root.__subclasses__():
        if child.__module__ == root.__module__:
            yield child
            yield from _tree(child)


CLASSES: Final[Mapping[str, type[ShoalError]]] = {cls.code: cls for cls in _tree(ShoalError)}
"""All error classes by their codes."""

_FACT_OF_ARGUMENT: Final = {"expected": "expected_version", "actual": "actual_version"}


def rebuild(code: str, detail: str, facts: Mapping[str, Any]) -> ShoalError:
    """Recreate an error that another process raised. Never raises.

    Returns an InternalError if the code is unknown or facts are missing.
    """
    cls = CLASSES.get(code, InternalError)
    left = dict(facts)
    arguments: dict[str, Any] = {}
    for name, parameter in inspect.signature(cls).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            arguments |= left
        elif name == "detail":
            arguments[name] = detail
        else:
            fact = left.pop(_FACT_OF_ARGUMENT.get(name, name), parameter.default)
            if fact is not parameter.empty:
                arguments[name] = fact
    try:
        error = cls(**arguments)
    except TypeError:
        return InternalError(f"the board's answer {code!r} lacks facts: {detail}")
    if detail:
        error.detail = detail
        error.args = (detail,)
    return error


class TruncatedReadWarning(UserWarning):
    """A read without a count returned only the first events."""
