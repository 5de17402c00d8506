"""A history of client operations and the store's final contents, which `history_checks` verifies.

An operation is one call and its response. A retry is recorded as another operation with the same event ids.
Times are microseconds of one monotonic clock, and `completed_us` is None if the response never arrived.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Literal

import msgspec

from shoal.errors import Outcome
from shoal.types import ANY_VERSION, Consistency

Kind = Literal["append", "read", "read_all", "delete", "subscribe", "pull", "ack"]

DRAIN = "drain"
"""The name of the test client that consumes all remaining events after the injected faults have ended."""

CONFLICT = "wrong-expected-version"
"""The value of `Operation.error` for an append that was refused with a version conflict."""


class HistoryEvent(msgspec.Struct, frozen=True):
    """An event with its version (-1 if unknown) and its position (0 if unknown)."""

    stream_id: str
    event_id: str
    content: str = ""
    """Stands for the event's content when events are compared. The lab uses a digest of the type and the data."""
    version: int = -1
    position: int = 0


class Operation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One call and its response.

    - `events`: the events that were appended, read, pulled or acked. Appended events have positions only if the append
      was acknowledged.
    - `version`: the stream version that an append, a read or a version conflict reported, or None.
    - `position`: for an append, the position of its last event. For `read_all`, the store's last position.
    - `after`: for `read`, the first version requested. For `read_all`, the position after which reading began.
    """

    number: int
    client: str
    kind: Kind
    invoked_us: int
    completed_us: int | None = None
    outcome: Outcome = "unknown"
    stream_id: str = ""
    events: tuple[HistoryEvent, ...] = ()
    expected_version: int = ANY_VERSION
    version: int | None = None
    position: int | None = None
    consistency: Consistency = "local"
    after: int = 0
    error: str = ""
    node: str = ""

    @property
    def applied(self) -> bool:
        """Whether the response confirmed that the operation was applied."""
        return self.outcome == "applied" and self.completed_us is not None

    @property
    def conflict(self) -> bool:
        """Whether this append was refused with a version conflict that reported the stream's actual version."""
        return self.error == CONFLICT and self.version is not None and self.completed_us is not None

    def __str__(self) -> str:
        ids = ", ".join(event.event_id for event in self.events[:3]) if self.kind == "append" else ""
        what = " ".join(filter(None, (self.kind.replace("_", " "), self.stream_id, ids and f"[{ids}]")))
        end = "no response" if self.completed_us is None else f"{self.completed_us / 1e6:.6f} s"
        return f"#{self.number} of {self.client} ({what}, {self.invoked_us / 1e6:.6f} s to {end})"


def placed(events: Sequence[HistoryEvent], first_version: int, position: int) -> tuple[HistoryEvent, ...]:
    """Assign versions and positions to the events of one append. `position` is that of the last event."""
    first_position = position - len(events) + 1
    return tuple(
        msgspec.structs.replace(event, version=first_version + number, position=first_position + number)
        for number, event in enumerate(events)
    )


class AppendAttempts:
    """Summarises all attempts to append one event: the first attempt, and whether any was acknowledged."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.operations = operations
        self.first = min(operations, key=lambda operation: operation.invoked_us)
        acks = [operation for operation in operations if operation.applied]
        self.acked = min(acks, key=lambda operation: operation.completed_us or 0) if acks else None
        self.refused = all(operation.outcome == "not-applied" for operation in operations)


class History:
    """The operations of a test run, and the events that the store held at the end, in the order they were read."""

    def __init__(
        self, operations: Iterable[Operation], final: Iterable[HistoryEvent], system: Iterable[int] = ()
    ) -> None:
        self.operations = sorted(operations, key=lambda operation: (operation.invoked_us, operation.number))
        self.final = list(final)
        self.system = set(system)
        """The positions of the events that the store wrote itself."""

    @cached_property
    def appends(self) -> list[Operation]:
        """The appends that sent at least one event."""
        return [operation for operation in self.operations if operation.kind == "append" and operation.events]

    @cached_property
    def sent(self) -> dict[str, AppendAttempts]:
        """What is known about each sent event, by event id."""
        found: defaultdict[str, list[Operation]] = defaultdict(list)
        for operation in self.appends:
            for event in operation.events:
                found[event.event_id].append(operation)
        return {event_id: AppendAttempts(operations) for event_id, operations in found.items()}

    @cached_property
    def by_id(self) -> dict[str, HistoryEvent]:
        """Map each event id to the event in the store's final contents. If an id occurs twice, the first is used."""
        found: dict[str, HistoryEvent] = {}
        for event in self.final:
            found.setdefault(event.event_id, event)
        return found

    @cached_property
    def by_position(self) -> dict[int, HistoryEvent]:
        """Map each position to the event that the store held there at the end of the test."""
        return {event.position: event for event in self.final}

    @cached_property
    def streams(self) -> dict[str, dict[int, HistoryEvent]]:
        """The events that the store held at the end of the test, keyed by stream id and then by version."""
        found: defaultdict[str, dict[int, HistoryEvent]] = defaultdict(dict)
        for event in self.final:
            found[event.stream_id][event.version] = event
        return dict(found)

    @cached_property
    def deletes(self) -> dict[str, list[Operation]]:
        """Maps each stream id to the delete operations that were, or may have been, applied to it."""
        found: defaultdict[str, list[Operation]] = defaultdict(list)
        for operation in self.operations:
            if operation.kind == "delete" and operation.outcome != "not-applied":
                found[operation.stream_id].append(operation)
        return dict(found)

    def may_be_deleted(self, event: HistoryEvent) -> bool:
        """Return whether the stream of `event` may have been deleted after `event` was appended."""
        sent = self.sent.get(event.event_id)
        begun_us = 0 if sent is None else sent.first.invoked_us
        return any(
            delete.outcome == "unknown" or delete.completed_us is None or delete.completed_us >= begun_us
            for delete in self.deletes.get(event.stream_id, ())
        )
